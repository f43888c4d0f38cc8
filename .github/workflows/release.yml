# Runs the full tier on a tagged commit. Publish its packages only if this passes.
name: Release

on:
  push:
    tags: ["*"]

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/full.yml
