{{- /* The pools, policies and BGP objects from the values. */}}
{{- range $kind, $specs := dict
  "LoadBalancerIPPool" .Values.pools
  "L2AnnouncementPolicy" .Values.policies
  "BGPClusterConfig" .Values.bgp.clusterConfigs
  "BGPPeerConfig" .Values.bgp.peerConfigs
  "BGPRouteAdvertisement" .Values.bgp.advertisements }}
{{- range $name, $spec := $specs }}
{{- $metadata := dict "name" $name "labels" $spec.labels }}
{{- if $.Values.keepPools }}{{ $_ := set $metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}{{ end }}
{{- $object := dict "apiVersion" "announcer.dev/v1alpha1" "kind" $kind "metadata" $metadata "spec" (omit $spec "labels") }}
{{- include "announcer.addMetadata" (list $ $object) }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
