{ apiVersion: oast/v1, kind: Repository, name: notes-java, spec: { team: demo, url: "farm:notes-java" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-java-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8141
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-java, channel: candidate }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-java-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8142
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-java, channel: stable }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
