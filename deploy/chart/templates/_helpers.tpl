{{- /*
The name of the DaemonSet, and the prefix of the other objects' names. A cluster has only one release, so the default
does not include the release name, and equals the name in deploy/base.
*/}}
{{- define "announcer.fullname" -}}
{{- $name := "announcer" }}
{{- with .Values.nameOverride }}
{{- $name = ternary $.Release.Name (printf "%s-%s" $.Release.Name .) (contains . $.Release.Name) }}
{{- end }}
{{- /* --daemonset takes a DNS label, and a release name may contain dots. */}}
{{- .Values.fullnameOverride | default $name | replace "." "-" | trunc 63 | trimAll "-" }}
{{- end }}

{{- /* The agents' image, with its tag and digest. */}}
{{- define "announcer.image" -}}
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- with .Values.image.digest }}
{{- if contains "@" $image }}{{ fail "image.tag already contains a digest; remove that digest or image.digest" }}{{ end }}
{{- $image = printf "%s@%s" $image . }}
{{- end }}
{{- $image }}
{{- end }}

{{- /* Applies the name overrides to a name from manifests/. Takes (list $ name). */}}
{{- define "announcer.rename" -}}
{{- regexReplaceAllLiteral "^announcer" (index . 1) (include "announcer.fullname" (first .)) }}
{{- end }}

{{- /*
The labels of every object. app.kubernetes.io/name ignores the name overrides: it is the DaemonSet's immutable selector,
the Prometheus job name, and the label by which the plugin finds the pods.
*/}}
{{- define "announcer.labels" -}}
{{- $standard := dict
  "app.kubernetes.io/name" "announcer"
  "app.kubernetes.io/part-of" "announcer"
  "app.kubernetes.io/instance" .Release.Name
  "app.kubernetes.io/version" .Chart.AppVersion
  "app.kubernetes.io/managed-by" .Release.Service
  "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_.") }}
{{- mergeOverwrite $standard (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- /* Adds the common labels and annotations to an object or a pod template, whose own take precedence. Takes (list $ object). */}}
{{- define "announcer.addMetadata" -}}
{{- $root := first . }}
{{- $metadata := (index . 1).metadata }}
{{- range $field, $common := dict "labels" (include "announcer.labels" $root | fromYaml) "annotations" $root.Values.commonAnnotations }}
{{- $all := mergeOverwrite dict ($common | default dict) (get $metadata $field | default dict) }}
{{- if $all }}{{ $_ := set $metadata $field $all }}{{ else }}{{ $_ := unset $metadata $field }}{{ end }}
{{- end }}
{{- end }}

{{- /* Renders an object from manifests/ with the release's name, namespace, labels and annotations. Takes (list $ object). */}}
{{- define "announcer.render" -}}
{{- $root := first . }}
{{- $object := index . 1 }}
{{- include "announcer.addMetadata" . }}
{{- if not (regexMatch "^(Cluster|ValidatingAdmission)" $object.kind) }}
{{- $_ := set $object.metadata "namespace" $root.Release.Namespace }}
{{- end }}
{{- /* The admission policy depends on the name of the agents' ServiceAccount. */}}
{{- if not (and (eq $object.kind "ServiceAccount") (eq $object.metadata.name "announcer")) }}
{{- $_ := set $object.metadata "name" (include "announcer.rename" (list $root $object.metadata.name)) }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}

{{- /* Formats a setting for an environment variable. YAML parses a bare yes or no as a boolean. */}}
{{- define "announcer.setting" -}}
{{- if kindIs "slice" . }}{{ join "," . }}
{{- else if kindIs "bool" . }}{{ ternary "yes" "no" . }}
{{- else if kindIs "string" . }}{{ . }}
{{- else }}{{ int64 . }}
{{- end }}
{{- end }}

{{- /* The environment variables that the values add to the agent, as a list. */}}
{{- define "announcer.env" -}}
{{- range $name, $value := .Values.settings }}
{{- /* The node's /sys/fs/bpf is the container's /bpf. */}}
{{- if eq $name "bpffs" }}{{ $value = replace "/sys/fs/bpf/" "/bpf/" $value }}{{ end }}
{{- /* An empty list selects the default; the agent would reject an empty variable. */}}
{{- with include "announcer.setting" $value }}
{{- include "announcer.checkSetting" (list $name .) }}
- name: ANNOUNCER_{{ $name | upper | replace "-" "_" }}
  value: {{ toJson . }}
{{- end }}
{{- end }}
{{- with .Values.k8sServiceHost }}
- name: KUBERNETES_SERVICE_HOST
  value: {{ . | quote }}
{{- end }}
{{- with .Values.k8sServicePort }}
- name: KUBERNETES_SERVICE_PORT
  value: {{ include "announcer.setting" . | quote }}
{{- end }}
{{- end }}

{{- /*
Appends the list in the value `value` to `target`.`field`, and fails if two entries would have the same `key`.
Takes (list $ value target field key).
*/}}
{{- define "announcer.extend" -}}
{{- $value := index . 1 }}
{{- $target := index . 2 }}
{{- $field := index . 3 }}
{{- $key := index . 4 }}
{{- range $extra := index (first .).Values $value }}
{{- range get $target $field }}
{{- if eq (get . $key) (get $extra $key) }}
{{- fail (printf "%s: the pod already has an entry with %s %q; remove or change this one" $value $key (get . $key)) }}
{{- end }}
{{- end }}
{{- $_ := set $target $field (append (get $target $field) $extra) }}
{{- end }}
{{- end }}
