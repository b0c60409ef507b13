# Builds and publishes a release for each tag vX.Y.Z. In a fork, the image, chart and files are published under the fork's owner.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  plugin:
    uses: ./.github/workflows/plugin.yaml

  release:
    needs: plugin
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the workspace version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Download the plugin binaries
        uses: actions/download-artifact@v4
        with:
          path: ${{ runner.temp }}/plugins
      # bpf-linker needs an LLVM version at least as new as the compiler's.
      - name: Add the LLVM apt repository
        run: |
          llvm=$(rustc --version --verbose | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
          . /etc/os-release
          curl --fail --silent --show-error https://apt.llvm.org/llvm-snapshot.gpg.key | sudo tee /etc/apt/trusted.gpg.d/llvm.asc > /dev/null
          echo "deb https://apt.llvm.org/$VERSION_CODENAME/ llvm-toolchain-$VERSION_CODENAME-$llvm main" | sudo tee /etc/apt/sources.list.d/llvm.list
      - name: Build
        run: |
          registry="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
          url="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          sudo --preserve-env env "PATH=$PATH" cargo xtask release --image "$registry/announcer" --url "$url" --plugins "$RUNNER_TEMP/plugins"
          sudo chown --recursive "$USER" target/release/files
          echo "registry=$registry" >> "$GITHUB_ENV"
      - name: Push image and chart
        env:
          token: ${{ secrets.GITHUB_TOKEN }}
        run: |
          version="${GITHUB_REF_NAME#v}"
          echo "$token" | skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          echo "$token" | helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          skopeo copy --all oci-archive:target/release/files/announcer-image.tar "docker://$registry/announcer:$version"
          helm push "target/release/files/announcer-chart-$version.tgz" "oci://$registry/charts"
      - name: Publish
        env:
          GH_TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: gh release create "$GITHUB_REF_NAME" --notes-file target/release/files/INSTALL.md target/release/files/*
