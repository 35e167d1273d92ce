# Runs .ci/run. This file only provides the toolchains: add checks to that script, so that they also run locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      # The power cut tests need root for their loop devices.
      - name: Run the checks
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
