# docker build -t cellfs .
# docs/operators/containers.md describes the image and these arguments.
ARG BASE=debian:bookworm-slim
# A finished program in the build context. Without one, the image BUILDER compiles the source.
ARG PROGRAM=
ARG BUILDER=${PROGRAM:+$BASE}

FROM ${BUILDER:-rust:1.100.1-bookworm} AS build
ARG PROGRAM
WORKDIR /source
COPY . .
RUN if [ -z "$PROGRAM" ]; then cargo build --release --locked; fi \
    && install -m 755 "${PROGRAM:-target/release/cellfs}" /cellfs

FROM ${BASE}
RUN if ! (command -v git && command -v ssh && command -v tini && command -v fusermount3) >/dev/null; then \
        apt-get update \
        && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
            ca-certificates fuse3 git openssh-client tini \
        && rm -rf /var/lib/apt/lists/*; \
    fi
# Any user may run the node, so any user may create its directories in the two volumes.
# The link lets scripts that were written for Cellstate find the plain files.
RUN install -d -m 1777 /var/lib/cellfs /srv/cellfs \
    && chmod 755 /root \
    && ln -s /srv/cellfs /root/.cellstate
COPY --from=build /cellfs /usr/local/bin/cellfs
COPY packaging/container-start.sh /usr/local/bin/cellfs-container-start

ENV CELLFS_STATE=/var/lib/cellfs/state
VOLUME /var/lib/cellfs /srv/cellfs
EXPOSE 22 3838 3838/udp
# Exit code 6 is yellow: this node works, and another member or a copy is missing.
HEALTHCHECK --interval=10s --timeout=20s --start-period=60s CMD cellfs status --check || [ $? = 6 ]
ENTRYPOINT ["tini", "-s", "--", "cellfs-container-start"]
