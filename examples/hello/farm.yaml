# Other hosts reach this fleet, so the local cloud's `permit.listen` must list 0.0.0.0.
apiVersion: oast/v1
kind: Fleet
name: hello-staging
spec:
  team: demo
  provider: local
  sets: [{ name: a, count: 2 }]
  listen: 0.0.0.0:8081
  serve: { port: 8000 }
  health: { http: { port: 8000, path: / } }
  channel: { image: hello, channel: candidate }
  settings:
    env: { GREETING: Hello from staging }
