# Build from the root of the repository, because zhero is installed from the checkout:
#
#   docker build -f examples/containers/Dockerfile -t shop:1 .
FROM python:3.15-slim

COPY pyproject.toml README.md LICENSE /src/
COPY zhero /src/zhero
RUN pip install --no-cache-dir "/src[standard]" fastapi uvicorn

# The journals are in /app/.zhero. A new Docker volume that is mounted there inherits the owner of the directory.
RUN useradd --uid 1000 --create-home shop && install -d -o shop -g shop -m 700 /app/.zhero
WORKDIR /app
COPY examples/containers/app.py examples/containers/jobs.py ./
USER 1000

# Use the form with brackets: a shell would not forward SIGTERM.
CMD ["uvicorn", "app:app", "--host", "0.0.0.0", "--port", "8000", "--workers", "2"]
