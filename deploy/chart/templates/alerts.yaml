{{- /* The alerts from manifests/, with the changes in metrics.alerts applied. */}}
{{- $object := .Files.Get "manifests/prometheus-operator/rules.yaml" | fromYaml }}
{{- $changes := .Values.metrics.alerts | default dict }}
{{- $names := list }}
{{- $groups := list }}
{{- range $group := $object.spec.groups }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $name := $rule.alert | default "" }}
{{- $names = append $names $name }}
{{- $change := get $changes $name | default dict }}
{{- $_ := mergeOverwrite $rule (deepCopy (pick $change "expr" "for" "labels" "annotations")) }}
{{- with $change.severity }}{{ $_ := mergeOverwrite $rule (dict "labels" (dict "severity" .)) }}{{ end }}
{{- if hasKey $change "threshold" }}
{{- $comparison := `([<>]=?\s*)[0-9.]+\s*$` }}
{{- if not (regexMatch $comparison $rule.expr) }}
{{- fail (printf "metrics.alerts.%s.threshold: the expression %q does not end in a threshold; set expr instead" $name $rule.expr) }}
{{- end }}
{{- $_ := set $rule "expr" (regexReplaceAll $comparison $rule.expr (printf "${1}%v" $change.threshold)) }}
{{- end }}
{{- if dig "enabled" true $change }}{{ $rules = append $rules $rule }}{{ end }}
{{- end }}
{{- if $rules }}{{ $groups = append $groups (set $group "rules" $rules) }}{{ end }}
{{- end }}

{{- $names = compact $names | uniq | sortAlpha }}
{{- range $name, $_ := $changes }}
{{- if not (has $name $names) }}
{{- fail (printf "metrics.alerts.%s: no such alert; the alerts are %s" $name (join ", " $names)) }}
{{- end }}
{{- end }}

{{- if and .Values.metrics.rules $groups }}
{{- $_ := set $object.spec "groups" $groups }}
{{- $_ := set $object.metadata "labels" .Values.metrics.labels }}
{{- include "announcer.render" (list . $object) }}
{{- end }}
