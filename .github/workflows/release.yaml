# Tests, builds, signs and publishes a release for each tag vX.Y.Z. In a fork, the image, chart and files are published
# under the fork's owner. A manual run is a rehearsal: it runs every job except `publish`.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Any job can replace the run's artifacts. This one runs tools from a cache, so it starts only after the build.
  test:
    needs: build
    uses: ./.github/workflows/ci.yaml
    with:
      # Only deterministic suites gate a release. The others measure time, which is unreliable on shared runners.
      suites: '["unit", "simulation", "packets"]'

  plugin:
    uses: ./.github/workflows/plugin.yaml

  # Runs the build scripts of all dependencies, so it has no write access. It uses no cache, which other jobs can write.
  build:
    needs: plugin
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The container of the workflows `build` and `ci`, so that the tested toolchain also builds the release.
    container: rust:1.95.0-bookworm
    defaults:
      run:
        # The default in a container is sh.
        shell: bash
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the workspace version
        if: github.ref_type == 'tag'
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Download the plugin binaries
        uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          # The platforms of the plugin workflow.
          pattern: "{linux,darwin,windows}-*"
          path: target/plugins
      - name: Build
        run: |
          registry="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
          source="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          url="$source/releases/download/$GITHUB_REF_NAME"
          cargo xtask release --image "$registry/announcer" --url "$url" --source "$source" --plugins target/plugins
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        id: upload
        with:
          name: release
          path: target/release/files
          if-no-files-found: error

  # Loads the eBPF object of the image that will be published. It runs code that was built, so it has no write access.
  load:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          artifact-ids: ${{ needs.build.outputs.artifact }}
          path: target/files
      - run: cargo xtask verify-image target/files/announcer-image.tar

  # The only job with write access. It neither checks out the repository nor runs anything that was built.
  publish:
    if: github.event_name == 'push'
    needs: [test, build, load]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      # For the signing certificate, which names this workflow and the tag.
      id-token: write
      attestations: write
    defaults:
      run:
        # Enables pipefail.
        shell: bash
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          # Unlike its name, an artifact's ID does not survive a replacement.
          artifact-ids: ${{ needs.build.outputs.artifact }}
          path: files
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - name: Log in to the registry
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          for login in "docker login" "skopeo login" "helm registry login"; do
            $login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          done
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_ENV"
      # tests/kubelets/publish.rs runs this step against a registry on loopback.
      - name: Push and sign
        id: push
        working-directory: files
        run: |
          version="${GITHUB_REF_NAME#v}"
          sha256sum --check --quiet sha256sums.txt
          image="sha256:$(skopeo inspect --raw oci-archive:announcer-image.tar | sha256sum | cut -d ' ' -f 1)"
          grep --fixed-strings "image: $REGISTRY/announcer:$version@$image" install.yaml
          skopeo copy --all --preserve-digests oci-archive:announcer-image.tar "docker://$REGISTRY/announcer:$version"
          cosign sign --yes "$REGISTRY/announcer@$image"
          pushed=$(helm push "announcer-chart-$version.tgz" "oci://$REGISTRY/charts" 2>&1) || { echo "$pushed"; exit 1; }
          chart=$(sed -n 's/^Digest: //p' <<< "$pushed")
          cosign sign --yes "$REGISTRY/charts/announcer@$chart"
          cosign sign-blob --yes --bundle sha256sums.txt.sigstore.json sha256sums.txt
          printf 'image=%s\nchart=%s\n' "$image" "$chart" >> "$GITHUB_OUTPUT"
      - name: Attest the provenance of the image
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ env.REGISTRY }}/announcer
          subject-digest: ${{ steps.push.outputs.image }}
      - name: Attest the provenance of the chart
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ env.REGISTRY }}/charts/announcer
          subject-digest: ${{ steps.push.outputs.chart }}
      - name: Attest the provenance of the files
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-checksums: files/sha256sums.txt
      - name: Publish
        env:
          GH_TOKEN: ${{ secrets.GITHUB_TOKEN }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file files/INSTALL.md files/*
