{ apiVersion: oast/v1, kind: Repository, name: notes-php, spec: { team: demo, url: "farm:notes-php" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-php-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8111
  serve: { port: 80 }
  health: { http: { port: 80, path: /healthz }, interval: 200ms }
  channel: { image: notes-php, channel: candidate }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-php-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8112
  serve: { port: 80 }
  health: { http: { port: 80, path: /healthz }, interval: 200ms }
  channel: { image: notes-php, channel: stable }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
