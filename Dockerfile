# Builds the same static agent as `cargo xtask image`, on any operating system:
#
#   docker buildx build --platform linux/amd64,linux/arm64 --tag REGISTRY/announcer:0.3.0 --push .
#
# The compiler runs natively and cross-compiles, so no emulation is needed.

# A Debian 12 image with rustup and the toolchain in rust-toolchain.toml.
ARG BASE_IMAGE=docker.io/library/rust:1.95.0-bookworm

FROM --platform=$BUILDPLATFORM ${BASE_IMAGE} AS build
ARG TARGETARCH
WORKDIR /src
COPY . .
# xtask installs what the base image lacks: LLVM, bpf-linker, rust-src and the cross linker.
RUN --mount=type=cache,target=/src/target,sharing=locked \
    binary="$(cargo xtask build --platform "linux/${TARGETARCH}")" \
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
