# This workflow passes actionlint, but has never run. RELEASING.md has the steps around it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # Holds the secret, and can be set to wait for a maintainer's approval.
    environment: release
    # The release is built in a chroot with namespaces of its own.
    container:
      image: debian:13
      options: --privileged --init
    steps:
      - name: Install git, without which the checkout has no commit
        run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The scenario upgrade_from builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - name: Compare the tag with the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Write the key
        env:
          UPGRADE_KEY: ${{ secrets.UPGRADE_KEY }}
        run: umask 077 && printenv UPGRADE_KEY > "$RUNNER_TEMP/upgrade.key"
      - run: cargo release --key "$RUNNER_TEMP/upgrade.key" --output "$RUNNER_TEMP/release"
      - uses: actions/upload-artifact@v4
        with:
          name: images
          path: ${{ runner.temp }}/release
          compression-level: 0

  cortenctl:
    strategy:
      matrix:
        include:
          - { runner: macos-15, target: aarch64-apple-darwin, name: macos-arm64 }
          - { runner: macos-15, target: x86_64-apple-darwin, name: macos-x86_64 }
          - { runner: windows-2025, target: x86_64-pc-windows-msvc, name: windows-x86_64, suffix: .exe }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      TARGET: ${{ matrix.target }}
      SUFFIX: ${{ matrix.suffix }}
      NAME: ${{ matrix.name }}
      # The runner for Windows has no assembler.
      AWS_LC_SYS_PREBUILT_NASM: 1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - shell: bash
        run: |
          rustup toolchain install --no-self-update
          rustup target add "$TARGET"
          cargo build --locked --release --package cortenctl --target "$TARGET"
          cp "target/$TARGET/release/cortenctl$SUFFIX" "cortenctl-${GITHUB_REF_NAME#v}-$NAME$SUFFIX"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.name }}
          path: cortenctl-*

  draft:
    needs: [images, cortenctl]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - name: Leave an unpublished release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          sha256sum cortenctl-*-macos-* cortenctl-*-windows-* >> SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file NOTES.md ./*
