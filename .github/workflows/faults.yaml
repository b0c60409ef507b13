# Runs the long forms of the fault tests with fresh seeds, all long cases, and the suites with third-party software,
# every night. A failed seed prints the command that replays it.
name: faults

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # A clean checkout never reuses the incremental cache.
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: simulation, suite: simulation, duration: 100h, seeds: 1 }
          - { name: properties, suite: unit, cases: 5000 }
          - { name: chaos, suite: chaos, duration: 3m, seeds: 20, long: true }
          - { name: soak, suite: chaos, duration: 30m, seeds: 1 }
          - { name: lab, suite: lab, long: true }
          - { name: networks, suite: networks, long: true }
          - { name: pairwise, suite: networks, seeds: 1 }
          - { name: vm, suite: vm, long: true }
          - { name: ecosystem, suite: ecosystem, long: true }
          - { name: kubelets, suite: kubelets, long: true }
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
      - name: Cache tools and Kubernetes binaries
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/announcer
          key: tools-${{ matrix.suite }}-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**', 'xtask/src/kube*', 'xtask/src/kube/**') }}
          restore-keys: tools-${{ matrix.suite }}-
      - name: Load br_netfilter, without which some cases are skipped
        run: |
          apt-get update
          apt-get install --yes kmod
          modprobe br_netfilter
      - name: Run each seed
        if: matrix.seeds
        shell: bash
        env:
          SUITE: ${{ matrix.suite }}
          DURATION: ${{ matrix.duration }}
          SEEDS: ${{ matrix.seeds }}
        run: |
          status=0
          for _ in $(seq "$SEEDS"); do
            command=(cargo xtask test "$SUITE" ${DURATION:+--duration "$DURATION"} --seed "$SRANDOM")
            echo "${command[*]}"
            "${command[@]}" || { status=1; echo "::error::failed: ${command[*]}"; }
          done
          exit "$status"
      - name: Run the property tests with a fresh seed
        if: matrix.cases
        shell: bash
        env:
          PROPTEST_CASES: ${{ matrix.cases }}
        run: |
          export PROPTEST_RNG_SEED=$SRANDOM
          echo "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED PROPTEST_CASES=$PROPTEST_CASES cargo xtask test unit"
          cargo xtask test unit
      - name: Run the suite with its long cases
        if: matrix.long
        run: cargo xtask test ${{ matrix.suite }} --long
      - name: Upload the logs of failed rounds
        if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: logs-${{ matrix.name }}
          path: /tmp/announcer-tests-*
          if-no-files-found: ignore
