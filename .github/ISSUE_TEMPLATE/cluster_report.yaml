name: Cluster report
description: Share the result of the connectivity test on your cluster, whether it passed or failed.
labels: [cluster-report]
body:
  - type: textarea
    id: report
    attributes:
      label: Report
      description: |
        Run `kubectl announcer connectivity test --move-leader --report report.md`, and paste the file here.

        The report lists versions, the CNI, NIC drivers, attach modes and results. It contains no addresses or names.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Add the hardware or hypervisor, the switch and router, and anything that the report lists as unknown.
