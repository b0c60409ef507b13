apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# Written by `cargo xtask generate` from the Rust types; a test holds them in step.
resources:
  - loadbalancerippools.yaml
  - l2announcementpolicies.yaml
  - bgpclusterconfigs.yaml
  - bgppeerconfigs.yaml
  - bgprouteadvertisements.yaml
