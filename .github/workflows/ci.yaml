# Runs lint and the default test suites on pull requests and on the main branch. A release runs only some of the suites.
name: ci

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      suites:
        description: The suites to run, as a JSON array. No other job runs.
        type: string
        required: true

permissions:
  contents: read

concurrency:
  # With the caller's name, a push does not cancel the pending tests of a release on the same branch.
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # A clean checkout never reuses the incremental cache.
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # `lab` includes `packets`.
        suite: ${{ fromJSON(inputs.suites || '["lint", "unit", "simulation", "lab", "chaos", "vm"]') }}
    container:
      # xtask installs its dependencies from Debian 12. The tests create network namespaces and load BPF programs.
      image: rust:1.95.0-bookworm
      # A container's own cgroup contains processes, so it cannot delegate the memory controller.
      options: --privileged --init --cgroupns=host
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Cache tools, Kubernetes binaries and kernels
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/announcer
          key: tools-${{ matrix.suite }}-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**', 'xtask/src/kube*', 'xtask/src/kube/**') }}
          restore-keys: tools-${{ matrix.suite }}-
      # Cargo reuses the dependencies, and rebuilds the workspace's crates because the checkout is newer.
      - name: Cache the builds, except for a release
        if: ${{ !inputs.suites }}
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            target/bpf
            target/debug
            target/simulation
          key: build-${{ matrix.suite }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock', 'Cargo.toml') }}
      - name: Load br_netfilter, without which some cases are skipped
        if: matrix.suite == 'lab'
        run: |
          apt-get update
          apt-get install --yes kmod
          modprobe br_netfilter
      - name: Install rustfmt and Clippy
        if: matrix.suite == 'lint'
        run: rustup component add rustfmt clippy
      - if: matrix.suite == 'lint'
        run: cargo xtask lint
      - if: matrix.suite != 'lint'
        run: cargo xtask test ${{ matrix.suite }}
      - name: Run the demo, which is built without the test suites
        if: matrix.suite == 'chaos'
        run: cargo xtask demo

  # The README's first command as a new user runs it: without a container, without root, and without a cache.
  demo-on-ubuntu:
    if: ${{ !inputs.suites }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: cargo xtask demo
      - name: Check that no file in the checkout or in the user's caches belongs to root
        run: |
          files=$(find . ~/.cache/announcer ~/.cargo/registry -user root)
          echo "$files"
          test -z "$files"

  # The plugin shares crates with the agent, so a Linux-only dependency in one of them breaks the other builds.
  plugin-for-windows:
    if: ${{ !inputs.suites }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Cache the build
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            target
          key: build-windows-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock', 'Cargo.toml') }}
      - name: Install the cross-compiler
        run: |
          apt-get update
          apt-get install --yes gcc-mingw-w64-x86-64
          rustup target add x86_64-pc-windows-gnu
      - run: cargo check --locked --package announcer-cli --target x86_64-pc-windows-gnu
