# This workflow passes actionlint, but has never run.
name: Long runs

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: long-runs

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The checks install their tools from Debian, and make namespaces, cgroups and loop devices.
    container:
      image: debian:13
      options: --privileged --init --cgroupns=host
      volumes: ["/dev:/dev", "/lib/modules:/lib/modules:ro"]
    env:
      # Nothing is built twice here.
      CARGO_INCREMENTAL: 0
    steps:
      - name: Install git, without which the checkout has no commit
        run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Two scenarios upgrade from an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: apt-get install --yes --no-install-recommends ipxe-qemu
      - run: cargo long-runs --for 180m
        # Leaves time to save the results of the finished runs.
        timeout-minutes: 340
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: record
          path: tests/long-runs.tsv

  # A job of its own, so that the tests and the programs that they download cannot write to the repository.
  record:
    needs: run
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: actions/download-artifact@v5
        with:
          name: record
          path: ${{ runner.temp }}/record
      - name: Commit the results
        run: |
          cp "$RUNNER_TEMP/record/long-runs.tsv" tests/
          git diff --quiet && exit
          git config user.name "github-actions[bot]"
          git config user.email "github-actions[bot]@users.noreply.github.com"
          git commit --all --message "Record the results of the long runs"
          git pull --rebase origin "$GITHUB_REF_NAME"
          git push origin "HEAD:$GITHUB_REF_NAME"
