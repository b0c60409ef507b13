# Fuzzes each target for 20 minutes every night, starting from the corpus of the previous run.
name: fuzz

on:
  schedule:
    - cron: "29 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Cache tools
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/announcer
          key: tools-fuzz-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**') }}
          restore-keys: tools-fuzz-
      - name: Cache the corpus
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: target/fuzz/corpus
          # A cache entry is immutable, so each run saves a new one.
          key: fuzz-corpus-${{ github.run_id }}
          restore-keys: fuzz-corpus-
      - run: cargo xtask test fuzz --duration 20m
      - name: Upload the inputs that failed
        if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: fuzz-findings
          path: tests/fuzz/artifacts
          if-no-files-found: ignore
