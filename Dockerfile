# Builds the image of a node and the `quorumq` command. See docs/operate/deployment.md.
ARG BASE_IMAGE=python:3.13-slim

FROM ${BASE_IMAGE} AS build
WORKDIR /src
RUN python -m venv /opt/quorumq
COPY . .
# The lock also lists development tools, so it only constrains the versions of what is installed.
RUN grep -oE '^[A-Za-z0-9._-]+==[^ ]+' requirements.lock > constraints.txt \
 && QUORUMQ_REQUIRE_CONSOLE=1 /opt/quorumq/bin/pip install --constraint constraints.txt '.[mirrors,s3]'

FROM ${BASE_IMAGE}
COPY --from=build /opt/quorumq /opt/quorumq
# A new Docker volume takes the owner of the directory that it is mounted on.
RUN install -d -o 10001 -g 10001 -m 750 /var/lib/quorumq /var/lib/quorumq-remote /etc/quorumq/tls
# The data is below the mount point, which may contain lost+found.
ENV PATH=/opt/quorumq/bin:$PATH \
    QUORUMQ_DATA_DIR=/var/lib/quorumq/data \
    QUORUMQ_LISTEN=0.0.0.0:9400 \
    QUORUMQ_METRICS_LISTEN=0.0.0.0:9600
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 10001:10001
WORKDIR /var/lib/quorumq
VOLUME /var/lib/quorumq
EXPOSE 1883 5672 6379 8083 9092 9400 9460 9480 9500 9600 61613 61614 61616
ENTRYPOINT ["quorumq"]
CMD ["serve"]
