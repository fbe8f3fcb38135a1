name: Prepare Debian
description: Installs the compilers in a bare Debian container. Corten's commands install their other tools themselves.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install --yes --no-install-recommends bzip2 clang curl g++ libclang-dev make rustup
        git config --global --add safe.directory "$PWD"
        channel=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
        rustup toolchain install "$channel" --profile minimal --component clippy,rustfmt --no-self-update
    # Debian's Node.js is too old for the dashboard's tools.
    - uses: actions/setup-node@v5
      with:
        node-version: 26
        package-manager-cache: false
