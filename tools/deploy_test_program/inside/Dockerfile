# The example's image, with the agents and people of the day in tools/chaos.
ARG EXAMPLE
FROM $EXAMPLE
USER 0
RUN pip install --no-cache-dir httpx "langchain>=1.4.10"
COPY tools tools
RUN chmod -R a+rX tools && python -m compileall -q tools
# Only `setup` differs, so the example's own command starts the workers.
RUN mv app.py example.py && echo "from tools.deploy_test_program.inside.worker import setup" > app.py
ENV LANGSMITH_TRACING_V2=false
USER 10001:10001
