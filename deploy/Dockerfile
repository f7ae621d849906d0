# deploy/package.sh && docker build -f deploy/Dockerfile -t mooncake-distribution:0.8.0 dist
# BASE needs a glibc at least as new as the package requires; apt checks this.
ARG BASE=debian:bookworm-slim
FROM ${BASE}

COPY mooncake-distribution_*.deb /dist/
RUN groupadd --gid 10001 mooncake \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/mooncake --shell /usr/sbin/nologin mooncake \
    && install -d -o mooncake -g mooncake /var/lib/mooncake /var/lib/mooncake-master /var/lib/mooncake-models \
    && apt-get update \
    # Slim images drop /usr/share/doc, which holds the licences of the bundled libraries.
    && apt-get install -y --no-install-recommends -o 'Dpkg::Options::=--path-include=/usr/share/doc/mooncake*' \
        /dist/mooncake-distribution_*.deb libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/* /dist

# The programs already contain their commit. This shows it to registries.
ARG MOONCAKE_COMMIT=unknown
LABEL org.opencontainers.image.title=mooncake-distribution org.opencontainers.image.revision=${MOONCAKE_COMMIT}

USER 10001:10001
WORKDIR /var/lib/mooncake
# Master: RPC and HTTP. Client: peer data and HTTP.
EXPOSE 50051 9003 50052 9300
CMD ["mooncakectl", "--help"]
