# Checks the locked Rust dependencies against the RustSec database. It runs daily, because an advisory can appear
# without any change here. deny.toml has the exceptions.
name: Advisories

on:
  schedule:
    - cron: "41 4 * * *"
  pull_request:
    paths: [Cargo.lock, deny.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - name: Install cargo-deny
        run: |
          micromamba create --quiet --yes --prefix "$RUNNER_TEMP/cargo-deny" --channel conda-forge cargo-deny=0.19
          echo "$RUNNER_TEMP/cargo-deny/bin" >>"$GITHUB_PATH"
      - run: cargo deny --locked --workspace check advisories
