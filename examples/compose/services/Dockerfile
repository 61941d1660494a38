# The two services of the container examples. `dist` is a directory with a release's Linux wheel:
#
#     docker build --tag shop:0.1.0 --build-context dist=target/dist examples/compose/services

FROM python:3.13-slim
RUN --mount=from=dist,target=/dist \
    pip install --no-cache-dir --no-index --find-links /dist meshbus \
    && install -d --owner 10001 --group 10001 /state
WORKDIR /app
COPY shop.py stock.py ./

USER 10001
# Holds the record of handled events.
ENV MESH_STATE=/state PYTHONUNBUFFERED=1
