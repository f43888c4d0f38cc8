#!/usr/bin/env bash
# Builds the Dockerfile as `docker compose up` does, into the image pontoon:dev. PONTOON_PROFILE selects the Cargo
# profile, `dev` by default.
set -euo pipefail
cd "$(dirname "$0")/.."
export PONTOON_PROFILE=${PONTOON_PROFILE:-dev} PONTOON_IMAGE=pontoon:dev

if ! docker image inspect rust:1-trixie debian:trixie-slim >/dev/null 2>&1 &&
    ! { docker pull -q rust:1-trixie && docker pull -q debian:trixie-slim; } >/dev/null 2>&1; then
    echo "no base image can be pulled: making stand-ins"
fi
scripts/standin-images.sh
# The tag keeps the build stage, with the compiled dependencies, for the next build.
docker build -q --force-rm --target build --build-arg PROFILE="$PONTOON_PROFILE" -t pontoon:build .
if docker compose version >/dev/null 2>&1; then
    docker compose build node1
else
    docker-compose build node1
fi
# Remove the build stage that this build replaced.
docker image prune -f --filter label=pontoon.stage=build >/dev/null
