# A multi-stage build. The final image runs as an unprivileged user.
ARG BUILDER=rust:1-trixie
ARG RUNTIME=debian:trixie-slim

# The inputs of the dependency build. Some storage drivers scan the whole image after each step, so these steps
# run on an empty image instead of the large builder.
FROM scratch AS manifests
LABEL pontoon.stage=build
COPY Cargo.toml Cargo.lock /
COPY crates/archive/Cargo.toml /crates/archive/
COPY crates/cli/Cargo.toml /crates/cli/
COPY crates/client/Cargo.toml /crates/client/
COPY crates/fuzz/Cargo.toml /crates/fuzz/
COPY crates/proto/Cargo.toml /crates/proto/
COPY crates/store/Cargo.toml /crates/store/
COPY crates/test/Cargo.toml /crates/test/
COPY crates/test-macro/Cargo.toml /crates/test-macro/
COPY crates/transport/Cargo.toml /crates/transport/

FROM ${BUILDER} AS build
LABEL pontoon.stage=build
# Set PGO to 1 for profile-guided optimization (bench/pgo), which triples the build time.
ARG PROFILE=release PGO=0
WORKDIR /src
# Build the dependencies first, without our sources, so that they are rebuilt only when Cargo.lock changes.
COPY --from=manifests / ./
RUN for crate in . crates/*; do mkdir -p $crate/src && touch $crate/src/lib.rs; done \
    && echo 'fn main() {}' | tee src/main.rs > crates/proto/build.rs \
    && if [ ${PGO} = 1 ]; then cargo fetch --locked; else cargo build --locked --profile ${PROFILE} --bin pontoon; fi
# .dockerignore selects the sources.
COPY . .
# The `dev` profile builds into `debug`.
RUN touch crates/proto/build.rs crates/*/src/lib.rs src/lib.rs src/main.rs \
    && mkdir -p /out \
    && if [ ${PGO} = 1 ]; then \
        { ! command -v rustup >/dev/null || rustup component add llvm-tools; } \
        && bench/pgo --output /out/pontoon \
        && rm -rf target/pgo; \
    else \
        cargo build --locked --profile ${PROFILE} --bin pontoon \
        && cp target/$(test ${PROFILE} = dev && echo debug || echo ${PROFILE})/pontoon /out/pontoon; \
    fi

FROM ${RUNTIME}
RUN groupadd -g 10001 pontoon \
    && useradd -u 10001 -g pontoon -M -d /var/lib/pontoon pontoon \
    && mkdir -p /var/lib/pontoon \
    && chown pontoon:pontoon /var/lib/pontoon
COPY --from=build /out/pontoon /usr/local/bin/pontoon
# These links support `docker exec … etcdctl …`, and Kubernetes manifests whose command is `etcd --name …`.
RUN for name in etcd etcdctl etcdutl; do ln -s pontoon /usr/local/bin/$name; done
USER 10001:10001
ENV PONTOON_DEFAULT_DATA_DIR=/var/lib/pontoon
VOLUME /var/lib/pontoon
EXPOSE 2379 2380
HEALTHCHECK --interval=2s --timeout=3s --start-period=5s --retries=10 CMD ["pontoon", "health"]
# The command is a subcommand of `pontoon`, or starts with `etcd`, `etcdctl` or `etcdutl`, as for etcd's image.
ENTRYPOINT ["pontoon"]
CMD ["serve"]
