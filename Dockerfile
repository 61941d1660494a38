# The `mesh` command and the official nats-server. The build context is a directory with a release's Linux archive:
#
#     docker build --tag mesh:0.1.0 --file Dockerfile target/dist

FROM nats:2.15.4-alpine AS nats

FROM debian:13-slim
# The root certificates verify brokers whose certificate is not pinned. The examples use curl for a health check, and
# to update Kubernetes Secrets.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl \
    && rm -r /var/lib/apt/lists/* \
    && useradd --uid 10001 --home-dir /var/lib/mesh --create-home mesh
COPY --from=nats /usr/local/bin/nats-server /usr/local/bin/
RUN --mount=target=/dist \
    tar -xzf /dist/mesh-*-"$(uname -m)"-unknown-linux-gnu.tar.gz --strip-components 1 -C /usr/local

USER 10001
# Holds the mesh files, and the keys and events in `.mesh/`.
VOLUME /var/lib/mesh
WORKDIR /var/lib/mesh
ENTRYPOINT ["mesh"]
CMD ["up"]
