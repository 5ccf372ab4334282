# syntax=docker/dockerfile:1
# Image of one node: the prefixd binary, its licence and the C library. No shell, no package manager, no root.
#   docker build -f deploy/Dockerfile -t prefixd:0.1.0 .
ARG RUST_IMAGE=docker.io/library/rust:1.100.1-slim-bookworm
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12:nonroot

FROM ${RUST_IMAGE} AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked --bin prefixd \
    && install -D -t /out target/release/prefixd \
    && install -d /out/data

# The Debian release of the build image, for its C library. The default user of the base image has no permissions.
FROM ${BASE_IMAGE} AS image
COPY --from=build /out/prefixd /usr/local/bin/prefixd
COPY LICENSE /LICENSE
COPY --from=build --chown=65532:65532 /out/data /data
USER 65532:65532
# In a container, clients connect from outside. The node port and the controller port need certificates or tokens first.
ENV PREFIXD_GRPC_ADDR=0.0.0.0:9090 \
    PREFIXD_HTTP_ADDR=0.0.0.0:8080 \
    PREFIXD_DATA_DIR=/data/prefixd
WORKDIR /data
VOLUME /data
EXPOSE 9090 8080 8081 9091
# SIGTERM stops the node in order: unready, leadership transferred, log closed.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/prefixd"]
CMD ["serve"]
