{{- /*
Helm installs crds/ first, so that the first release can contain pools, but never upgrades it. An upgrade therefore includes
each CRD that is new or is annotated as belonging to this release. helm.sh/resource-policy keeps the CRDs, and so the pools,
when the release is uninstalled.
*/}}
{{- if and .Release.IsUpgrade .Values.crds.upgrade }}
{{- range $path, $_ := .Files.Glob "crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $installed := lookup $crd.apiVersion $crd.kind "" $crd.metadata.name | default dict }}
{{- $owner := dig "metadata" "annotations" dict $installed }}
{{- $isOurs := and (eq (get $owner "meta.helm.sh/release-name") $.Release.Name) (eq (get $owner "meta.helm.sh/release-namespace") $.Release.Namespace) }}
{{- if or (not $installed) $isOurs }}
---
{{ $.Files.Get $path }}
{{- end }}
{{- end }}
{{- end }}
