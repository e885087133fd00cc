FROM debian:12-slim
RUN apt-get update \
 && apt-get install --yes --no-install-recommends busybox python3 python3-psycopg2 \
 && rm -rf /var/lib/apt/lists/*
ENV PYTHONUNBUFFERED=1
WORKDIR /app
COPY migrations migrations
COPY notes.py .
USER nobody
EXPOSE 8080
HEALTHCHECK --interval=1s CMD ["busybox", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/healthz"]
ENTRYPOINT ["python3", "notes.py"]
CMD ["serve"]
