# Gives a fork an image and a Helm chart in its owner's ghcr.io, without tests or signatures. Start it from the Actions
# tab. Each run has its own version, X.Y.Z-build.RUN.ATTEMPT, so it never replaces a release or an earlier build.
name: build

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Runs the build scripts of all dependencies, so it has no write access.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask image --platform linux/amd64,linux/arm64 --source "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: image
          path: target/release/announcer-image.tar
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    defaults:
      run:
        # Enables pipefail.
        shell: bash
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: image
          path: image
      - name: Log in to the registry
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          for login in "skopeo login" "helm registry login"; do
            $login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          done
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_ENV"
      # tests/kubelets/publish.rs runs this step against a registry on loopback.
      - name: Push
        id: push
        run: |
          version="$(sed -n 's/^version: //p' deploy/chart/Chart.yaml)-build.$GITHUB_RUN_NUMBER.$GITHUB_RUN_ATTEMPT"
          skopeo copy --all --digestfile digest oci-archive:image/announcer-image.tar "docker://$REGISTRY/announcer:$version"
          cp --recursive deploy/chart .
          sed --in-place chart/values.yaml \
            -e "s|^  repository: announcer$|  repository: $REGISTRY/announcer|" \
            -e "s|^  tag: \"\"$|  tag: $version@$(cat digest)|"
          source="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          printf 'home: "%s"\nsources: ["%s"]\n' "$source" "$source" >> chart/Chart.yaml
          sed --in-place chart/README.md \
            -e '/^Replace .<owner>/,+1d' \
            -e "s|oci://[^ ]*|oci://$REGISTRY/charts/announcer --version $version|" \
            -e "s|](\.\./\.\./|]($source/blob/$GITHUB_SHA/|g"
          helm package chart --version "$version"
          helm push "announcer-$version.tgz" "oci://$REGISTRY/charts"
          cat >> "$GITHUB_STEP_SUMMARY" << EOF
              # Image: $REGISTRY/announcer:$version@$(cat digest)
              kubectl create namespace announcer-system --dry-run=client -o yaml | kubectl apply -f -
              kubectl label namespace announcer-system pod-security.kubernetes.io/enforce=privileged pod-security.kubernetes.io/warn=privileged
              helm upgrade --install announcer oci://$REGISTRY/charts/announcer --version $version --namespace announcer-system
          EOF
