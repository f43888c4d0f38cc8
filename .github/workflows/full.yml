name: Full tier

on:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests use earlier releases
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tier: full
      - uses: actions/cache@v6
        with:
          path: /home/runner/.cache/pontoon
          key: programs-${{ hashFiles('justfile', 'scripts/test-programs.sh', 'tests/clients/**') }}
          restore-keys: programs-
      # Some tests mount file systems and create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run --full
      - name: Let the cache actions read root's files
        if: always()
        run: sudo chown -R "$USER" target "$HOME/.cargo" "$HOME/.cache"
