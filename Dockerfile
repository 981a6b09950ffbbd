# Builds the image of a node and the `quorumq` command. See docs/operate/deployment.md.
ARG BASE_IMAGE=python:3.14-slim

FROM ${BASE_IMAGE} AS build
WORKDIR /src
# The build also succeeds without `strip`, with a larger image.
RUN command -v strip || (apt-get update -qq && apt-get install -qq -y --no-install-recommends binutils) || true
# An image that extends this one adds packages with the pip of the base image.
RUN python -m venv --system-site-packages /opt/quorumq
COPY . .
# The lock also lists development tools, so it only constrains the versions of what is installed.
RUN grep -oE '^[A-Za-z0-9._-]+==[^ ]+' requirements.lock > constraints.txt \
 && QUORUMQ_REQUIRE_CONSOLE=1 /opt/quorumq/bin/pip install --constraint constraints.txt '.[ldap,mirrors,s3]'
# Removes a second pip, Cython's sources, zstandard's binding for PyPy, the AWS services that hold
# neither data, credentials nor keys, and debugging symbols.
RUN cd /opt/quorumq/lib/python3*/site-packages \
 && rm -rf pip pip-* /opt/quorumq/bin/pip* zstandard/_cffi.* \
 && find . -type f -regex '.*[.]\(c\|cpp\|h\|pxd\|pxi\|pyx\)' -delete \
 && find botocore/data -mindepth 1 -maxdepth 1 -type d \
      ! -regex '.*/\(s3\|sqs\|sts\|sso\|sso-oidc\|signin\|kms\|secretsmanager\|ssm\)' -exec rm -r {} + \
 && if command -v strip; then find aiohttp grpc uvloop yaml zstandard -name '*.so' -exec strip --strip-debug {} +; fi

FROM ${BASE_IMAGE}
COPY --from=build /opt/quorumq /opt/quorumq
# The base image has no bytecode, and the node's user cannot write any. This compiles the parts of
# the standard library that every start would otherwise compile again.
RUN /opt/quorumq/bin/python -c 'import node.cli.nodes.serve, node.definitions.standalone.start, node.cli.nodes.cluster, node.server.node, node.server.http_port, node.protocols.sqs.listener, node.protocols.kafka.server, node.protocols.amqp10.server, runpy, encodings.idna'
# A new Docker volume takes the owner of the directory that it is mounted on. OpenShift and some CI
# services run a container with an arbitrary user id in group 0.
RUN install -d -o 10001 -g 0 -m 770 /var/lib/quorumq /var/lib/quorumq-remote /etc/quorumq/tls
# The data is below the mount point, which may contain lost+found.
ENV PATH=/opt/quorumq/bin:$PATH \
    QUORUMQ_DATA_DIR=/var/lib/quorumq/data \
    QUORUMQ_LISTEN=[::]:9400 \
    QUORUMQ_METRICS_LISTEN=[::]:9600
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 10001:10001
WORKDIR /var/lib/quorumq
VOLUME /var/lib/quorumq
EXPOSE 1883 5672 6379 8083 9092 9400 9460 9480 9500 9600 29092 61613 61614 61616
HEALTHCHECK --interval=10s --timeout=5s --start-period=5m CMD ["python", "-I", "-m", "node.cli.healthcheck"]
ENTRYPOINT ["quorumq"]
# The node starts only with QUORUMQ_DEFAULT_USER and QUORUMQ_DEFAULT_PASSWORD, or QUORUMQ_AUTH_MODE.
CMD ["serve", "--standalone"]
