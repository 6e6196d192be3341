# The image of the workers and the HTTP servers. From the root of the repository:
#   docker build -f examples/deploy/Dockerfile -t zmqagents-example:1 .
FROM python:3.15-slim AS build
WORKDIR /src
# YOURS: replace these two lines with `COPY vendor .`, and ".[" below with "$(ls zmqagents-*.whl)[".
COPY pyproject.toml setup.cfg README.md LICENSE ./
COPY zmqagents zmqagents
# YOURS: your framework's extra, and your other packages. Only the overlay in forwarders/ needs redis and sealed.
RUN python -m venv /opt/zmqagents \
    && /opt/zmqagents/bin/pip install --no-cache-dir \
        ".[http,postgresql,prometheus,redis,sealed,pydantic-ai]" "pydantic-ai-slim[openai]"

FROM python:3.15-slim
# The base image has no bytecode, and a read-only container would compile the standard library at every start.
# A Compose volume inherits the owner of its folder for secrets.
RUN python -m compileall -q -x '/(site-packages|tests?)/' /usr/local/lib/python3.15 \
    && install -d -o 10001 -g 10001 -m 700 /run/zmqagents /run/forwarder
COPY --from=build /opt/zmqagents /opt/zmqagents
WORKDIR /app
# YOURS: your code, such as `COPY *.py ./`. Whatever you copy, .dockerignore must admit too.
COPY examples/deploy/*.py ./
RUN chmod -R a+rX . && python -m compileall -q .
ENV PATH=/opt/zmqagents/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
# A number, so that Kubernetes can verify that it isn't root (runAsNonRoot).
USER 10001:10001
# Without a shell in between, so that SIGTERM reaches the runner.
CMD ["zmqagents", "run", "app:setup", "--health", "0.0.0.0:8080", "--drain", "60", "--stall-timeout", "300"]
