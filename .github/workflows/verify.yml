# This workflow passes actionlint, but has never run.
name: Verify

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: verify-${{ github.ref }}
  cancel-in-progress: true

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run
