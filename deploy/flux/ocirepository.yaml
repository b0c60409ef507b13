apiVersion: source.toolkit.fluxcd.io/v1
kind: OCIRepository
metadata:
  name: announcer
  namespace: announcer-system
spec:
  interval: 1h
  # Replace `<owner>` with the lowercase name of the GitHub account that published the release.
  url: oci://ghcr.io/<owner>/charts/announcer
  ref:
    # The chart pins the image, so this is the only version to update.
    tag: 0.3.0
  layerSelector:
    mediaType: application/vnd.cncf.helm.chart.content.v1.tar+gzip
    operation: copy
