{ apiVersion: oast/v1, kind: Repository, name: notes-node, spec: { team: demo, url: "farm:notes-node" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-node-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8121
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-node, channel: candidate }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-node-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8122
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-node, channel: stable }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
