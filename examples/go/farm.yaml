{ apiVersion: oast/v1, kind: Repository, name: notes-go, spec: { team: demo, url: "farm:notes-go" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-go-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8131
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-go, channel: candidate }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-go-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8132
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-go, channel: stable }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
