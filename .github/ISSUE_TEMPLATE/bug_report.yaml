name: Bug report
description: Report incorrect behaviour, such as a Service that is unreachable or has no IP address.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the affected Service and load balancer IP, and where the client is (LAN, routed network, node or pod).
    validations:
      required: true
  - type: textarea
    id: reproduce
    attributes:
      label: Steps to reproduce
      description: Include the manifests of the Service, the IP pool and any policies.
  - type: textarea
    id: report
    attributes:
      label: Diagnostic report
      description: |
        Run `kubectl announcer report > report.tar.gz` while the problem occurs, and attach the file here. If the command fails, paste its output.

        The report contains the state and logs of every agent, including node names, Service names and IP addresses. Review it before you attach it to a public issue.
    validations:
      required: true
  - type: textarea
    id: explain
    attributes:
      label: Output of explain
      description: If a load balancer IP is unreachable, run `kubectl announcer explain` with that IP and `--all`.
      render: text
  - type: textarea
    id: environment
    attributes:
      label: Environment
      value: |
        - announcer version or commit:
        - Kubernetes distribution and version:
        - Node OS and kernel:
        - CNI, and kube-proxy mode:
        - Announcement mode (L2 or BGP):
        - Hypervisor or NIC:
    validations:
      required: true
