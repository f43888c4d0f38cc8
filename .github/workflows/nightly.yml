# Runs the full tier, and searches for failures that its fixed seeds cannot find. Each test prints its seed. Turn a
# failing simulator seed into a plan in src/simulation/plans, and commit it together with the fix.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  full:
    uses: ./.github/workflows/full.yml

  search:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: simulator
            recipes: simulate 3600
          - name: randomized tests
            recipes: clients previous-release stress '' 1 "$SEED"
          - name: Kubernetes
            recipes: test-kubernetes "$SEED"
          - name: instruction counts
            recipes: count
          - name: advisories
            recipes: audit
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tier: full
      - run: echo "SEED=$((GITHUB_RUN_ID % 2 ** 32))" | tee -a "$GITHUB_ENV"
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" just ${{ matrix.recipes }}
      - name: Let the cache action read root's files
        if: always()
        run: sudo chown -R "$USER" target "$HOME/.cargo"
