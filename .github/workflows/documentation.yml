# Publishes the documentation site with GitHub Pages. Set the repository's Pages source to "GitHub Actions" first.
# This workflow passes actionlint, but has never run.
name: Documentation

on:
  push:
    branches: [main]
    paths: ["docs/**", ".github/workflows/documentation.yml"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: documentation

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:13
    steps:
      - name: Install git, without which the checkout has no commit
        run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: cargo book
      - uses: actions/upload-pages-artifact@v4
        with:
          path: .corten/book

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
