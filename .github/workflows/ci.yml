name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the rolling upgrade test builds the last release
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2 # for the tools that Ubuntu does not package
      # Some tests mount file systems and create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
