# A node in a container. From the top of the repository: docker build -t zbroker -f examples/docker/Dockerfile .
FROM python:3.13-slim

# Optional features, such as: --build-arg EXTRAS=web,notify
ARG EXTRAS=""

COPY pyproject.toml setup.cfg README.md LICENSE /source/
COPY zbroker /source/zbroker
# If you mount a folder of the host at /data, it must belong to this user: chown 5550 FOLDER
RUN pip install --no-cache-dir "/source${EXTRAS:+[$EXTRAS]}" \
    && rm -r /source \
    && useradd --uid 5550 --no-create-home zbroker \
    && install -d -m 700 -o zbroker -g zbroker /data

USER zbroker
VOLUME /data
EXPOSE 5550-5553
# The health check needs `http: 127.0.0.1:5554` in the node's configuration.
HEALTHCHECK --interval=10s --timeout=5s --start-period=1m \
    CMD ["python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:5554/health', timeout=4)"]

# Without a shell, so that SIGTERM reaches the node and the node stops in order.
ENTRYPOINT ["zbroker"]
CMD ["run", "/etc/zbroker/node.yaml"]
