{ apiVersion: oast/v1, kind: Repository, name: notes-dockerfile, spec: { team: demo, url: "farm:notes-dockerfile" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-dockerfile-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8151
  health: { interval: 200ms } # The port and the check are those of the Dockerfile.
  channel: { image: notes-dockerfile, channel: candidate }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-dockerfile-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8152
  health: { interval: 200ms } # The port and the check are those of the Dockerfile.
  channel: { image: notes-dockerfile, channel: stable }
  settings: { env: { DATABASE_URL: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
