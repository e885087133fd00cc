{ apiVersion: oast/v1, kind: Repository, name: notes-dotnet, spec: { team: demo, url: "farm:notes-dotnet" } }
---
apiVersion: oast/v1
kind: Fleet
name: notes-dotnet-staging
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 1 }]
  listen: 127.0.0.1:8161
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-dotnet, channel: candidate }
  settings: { env: { ConnectionStrings__Default: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { soak: 1s }
    gates: [{ http: { path: / } }]
---
apiVersion: oast/v1
kind: Fleet
name: notes-dotnet-prod
spec:
  team: demo
  provider: local
  local: { connect: { 5432: "127.0.0.1:5432" } }
  sets: [{ name: a, count: 3 }]
  listen: 127.0.0.1:8162
  serve: { port: 8080 }
  health: { http: { port: 8080, path: /healthz }, interval: 200ms }
  channel: { image: notes-dotnet, channel: stable }
  settings: { env: { ConnectionStrings__Default: { secret: db } } }
  hooks: { before: [migrate] }
  rollout:
    strategy: { canary: 1, batch: 2, maxUnavailable: 2, soak: 1s }
    gates: [{ http: { path: / } }]
