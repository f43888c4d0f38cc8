name: Set up
description: Restores the caches, and installs the programs that the recipes need.

inputs:
  tier:
    description: gate or full. Jobs of the same tier share their compiled dependencies.
    required: true

runs:
  using: composite
  steps:
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.tier }}
        cache-bin: false
        save-if: ${{ github.ref == 'refs/heads/main' }}
    - uses: mamba-org/setup-micromamba@v3 # for the tools that Ubuntu does not package
    - shell: bash
      run: |
        scripts/setup.sh ${{ inputs.tier }}
        echo "$PWD/target/tools/bin" >>"$GITHUB_PATH"
