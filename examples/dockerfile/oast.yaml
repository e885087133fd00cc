apiVersion: oast/v1
name: notes-dockerfile
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  stages: { web: { dockerfile: Dockerfile } }
  from: { image: platform/base, channel: stable }
app:
  needs: [DATABASE_URL]
  services: { web: { stage: web } }
  commands: { migrate: { stage: web, args: [migrate] } }
test:
  - boot:
      settings: { env: { DATABASE_URL: "postgres://test:test@localhost:5432/test" } }
      checks: [{ http: { port: 8080, path: /healthz } }]
publish: { image: notes-dockerfile, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-dockerfile-staging }, { fleet: notes-dockerfile-prod }]
