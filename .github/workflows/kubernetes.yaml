# Runs the cases that depend on the API server every week, against the oldest supported and the newest tested
# Kubernetes version. xtask/src/kube/versions.rs pins both. It does not gate a release.
name: kubernetes

on:
  schedule:
    - cron: "29 3 * * 3"
  workflow_dispatch:

permissions:
  contents: read

env:
  # A clean checkout never reuses the incremental cache.
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    name: ${{ matrix.version }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        version: [oldest, newest]
    container:
      # xtask installs its dependencies from Debian 12. The tests create network namespaces and load BPF programs.
      image: rust:1.95.0-bookworm
      # A container's own cgroup contains processes, so it cannot delegate the memory controller.
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Cache tools and Kubernetes binaries
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/announcer
          key: tools-${{ matrix.version }}-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**', 'xtask/src/kube/**') }}
          restore-keys: tools-${{ matrix.version }}-
      - run: cargo xtask test --kubernetes ${{ matrix.version }}
      - name: Upload the logs of failed cases
        if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: logs-${{ matrix.version }}
          path: /tmp/announcer-tests-*
          if-no-files-found: ignore
