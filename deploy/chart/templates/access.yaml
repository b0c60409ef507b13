{{- /* The ServiceAccounts, roles and admission policy from manifests/, with their references to each other updated. */}}
{{- $files := list "service-account" "cluster-role" "role" "admission-policy" }}
{{- if eq (dig "cilium-objects" "ignore" (.Values.settings | default dict)) "read" }}
{{- $files = append $files "cilium-objects/cluster-role" }}
{{- end }}
{{- if .Values.metrics.enabled }}{{ $files = append $files "metrics/access" }}{{ end }}
{{- range $file := $files }}
{{- range $text := $.Files.Get (printf "manifests/%s.yaml" $file) | splitList "\n---\n" }}
{{- $accounts := printf "system:serviceaccount:%s:" $.Release.Namespace }}
{{- $object := $text | replace "system:serviceaccount:announcer-system:" $accounts | fromYaml }}

{{- range $object.subjects }}
{{- $_ := set . "namespace" $.Release.Namespace }}
{{- if ne .name "announcer" }}{{ $_ := set . "name" (include "announcer.rename" (list $ .name)) }}{{ end }}
{{- end }}
{{- with $object.roleRef }}{{ $_ := set . "name" (include "announcer.rename" (list $ .name)) }}{{ end }}

{{- if eq $object.kind "ValidatingAdmissionPolicyBinding" }}
{{- $_ := set $object.spec "policyName" (include "announcer.rename" (list $ $object.spec.policyName)) }}
{{- with $object.spec.matchResources }}
{{- $_ := set .namespaceSelector.matchLabels "kubernetes.io/metadata.name" $.Release.Namespace }}
{{- end }}
{{- else if eq $object.kind "Secret" }}
{{- $key := "kubernetes.io/service-account.name" }}
{{- $_ := set $object.metadata.annotations $key (include "announcer.rename" (list $ (get $object.metadata.annotations $key))) }}
{{- else if eq $object.kind "Role" }}
{{- $rules := list }}
{{- range $object.rules }}
{{- if has "daemonsets" .resources }}{{ $_ := set . "resourceNames" (list (include "announcer.fullname" $)) }}{{ end }}
{{- /* With an existing Secret, the agents do not create a key. */}}
{{- if not (and $.Values.peerKey.existingSecret (has "secrets" .resources)) }}{{ $rules = append $rules . }}{{ end }}
{{- end }}
{{- $_ := set $object "rules" $rules }}
{{- end }}

{{- include "announcer.render" (list $ $object) }}
{{- end }}
{{- end }}
