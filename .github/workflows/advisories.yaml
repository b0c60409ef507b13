# Checks the dependencies against the RustSec advisory database every day. The result changes without a commit, so it
# does not gate a release.
name: advisories

on:
  schedule:
    - cron: "43 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Cache tools
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/announcer
          key: tools-advisories-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**') }}
          restore-keys: tools-advisories-
      - run: cargo xtask advisories
