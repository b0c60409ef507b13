{{- /* The DaemonSet from manifests/, with the values applied. */}}
{{- $daemonset := .Files.Get "manifests/daemonset.yaml" | fromYaml }}
{{- $template := $daemonset.spec.template }}
{{- $pod := $template.spec }}
{{- $agent := first $pod.containers }}
{{- $settings := .Values.settings | default dict }}

{{- $_ := set $daemonset.metadata "annotations" .Values.daemonSetAnnotations }}
{{- $_ := set $template.metadata "labels" .Values.podLabels }}
{{- $_ := set $template.metadata "annotations" .Values.podAnnotations }}
{{- include "announcer.addMetadata" (list . $template) }}
{{- $_ := set $daemonset.spec.updateStrategy.rollingUpdate "maxUnavailable" .Values.maxUnavailable }}

{{- range $name := list "priorityClassName" "nodeSelector" "tolerations" "affinity" "imagePullSecrets" }}
{{- $value := index $.Values $name }}
{{- if $value }}{{ $_ := set $pod $name $value }}{{ else }}{{ $_ := unset $pod $name }}{{ end }}
{{- end }}

{{- $_ := set $agent "image" (include "announcer.image" .) }}
{{- $_ := set $agent "imagePullPolicy" .Values.image.pullPolicy }}
{{- $_ := set $agent "resources" (.Values.resources | default dict) }}

{{- $env := list }}
{{- range $agent.env }}
{{- if eq .name "ANNOUNCER_DAEMONSET" }}{{ $_ := set . "value" (include "announcer.fullname" $) }}{{ end }}
{{- $isReplaced := or (and $.Values.peerKey.existingSecret (eq .name "ANNOUNCER_PEER_KEY_SECRET")) (and $settings.bpffs (eq .name "ANNOUNCER_BPFFS")) }}
{{- if not $isReplaced }}{{ $env = append $env . }}{{ end }}
{{- end }}
{{- if .Values.metrics.enabled }}
{{- $port := int64 .Values.metrics.port }}
{{- $env = append $env (dict "name" "ANNOUNCER_METRICS_PORT" "value" (toString $port)) }}
{{- $_ := set $agent "ports" (list (dict "name" "metrics" "containerPort" $port)) }}
{{- end }}
{{- $_ := set $agent "env" (concat $env (include "announcer.env" . | fromYamlArray)) }}

{{- range $pod.volumes }}
{{- if and (eq .name "peers") $.Values.peerKey.existingSecret }}
{{- $_ := set .secret "secretName" $.Values.peerKey.existingSecret }}
{{- else if and (eq .name "bgp") $.Values.bgp.existingSecret }}
{{- $_ := set .secret "secretName" $.Values.bgp.existingSecret }}
{{- end }}
{{- end }}

{{- with index $settings "run-dir" }}
{{- $directory := . }}
{{- range $pod.volumes }}{{ if eq .name "run" }}{{ $_ := set .hostPath "path" $directory }}{{ end }}{{ end }}
{{- range $agent.volumeMounts }}{{ if eq .name "run" }}{{ $_ := set . "mountPath" $directory }}{{ end }}{{ end }}
{{- end }}

{{- include "announcer.extend" (list . "extraEnv" $agent "env" "name") }}
{{- include "announcer.extend" (list . "extraVolumes" $pod "volumes" "name") }}
{{- include "announcer.extend" (list . "extraVolumeMounts" $agent "volumeMounts" "mountPath") }}
{{- with .Values.extraEnvFrom }}{{ $_ := set $agent "envFrom" . }}{{ end }}

{{- include "announcer.render" (list . $daemonset) }}
