name: Set up
description: Restores the caches, and installs the programs that the recipes need.

inputs:
  cache:
    description: Jobs with the same value share their compiled dependencies.
    default: build

runs:
  using: composite
  steps:
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-bin: false
        save-if: ${{ github.ref == 'refs/heads/main' }}
    - uses: mamba-org/setup-micromamba@v2 # for the tools that Ubuntu does not package
    - shell: bash
      run: |
        scripts/setup.sh
        echo "$PWD/target/tools/bin" >>"$GITHUB_PATH"
