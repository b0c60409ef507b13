apiVersion: v2
name: announcer
description: A load balancer for bare-metal Kubernetes
type: application
# Both must equal the workspace version; a test checks that.
version: 0.3.0
appVersion: 0.3.0
# The CRDs' validation rules need the CEL features of this version.
kubeVersion: ">=1.31.0-0"
