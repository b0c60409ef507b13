# Builds the documentation site on pull requests, and publishes it to GitHub Pages from the main branch.
# In the repository settings, set Pages > Source to "GitHub Actions".
name: docs

on:
  pull_request:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Cache tools
        uses: actions/cache@v4
        with:
          path: ~/.cache/announcer
          key: tools-docs-${{ hashFiles('rust-toolchain.toml', 'xtask/src/setup/**') }}
          restore-keys: tools-docs-
      - run: cargo xtask docs
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/book

  publish:
    if: github.ref == 'refs/heads/main'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    concurrency: pages
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
