# Builds the agent's image on any operating system. `cargo xtask deploy` uses this file if the host lacks build tools.
# The compiler runs natively and cross-compiles, so no emulation is needed.

# A Debian 12 image with rustup and the toolchain in rust-toolchain.toml.
ARG BASE_IMAGE=docker.io/library/rust:1.95.0-bookworm

# Podman 4.3 leaves BUILDPLATFORM empty here, and would then use the target platform.
FROM --platform=${BUILDPLATFORM:-local} ${BASE_IMAGE} AS build
ARG TARGETARCH
WORKDIR /src
COPY . .
# xtask installs what the base image lacks: bpf-linker, rust-src and the cross linker.
# COPY preserves modification times, so without `touch`, cargo could reuse a cached build of different sources.
# The lock protects both caches. Podman 4.3 releases it only if it is on the last mount.
RUN --mount=type=cache,id=announcer-crates,target=/usr/local/cargo/registry \
    --mount=type=cache,id=announcer-target,target=/src/target,sharing=locked \
    find . -path ./target -prune -o -type f -exec touch {} + \
    && binary="$(cargo xtask build --platform "linux/${TARGETARCH}")" \
    && install -D -m 0755 "$binary" /out/announcer

# Keep this stage consistent with xtask/src/image/archive.rs.
FROM scratch
LABEL org.opencontainers.image.title="announcer" \
      org.opencontainers.image.description="Load balancer for bare-metal Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0 OR MIT"
COPY --from=build /out/announcer /usr/local/bin/announcer
ENV PATH=/usr/local/bin
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/announcer"]
