apiVersion: oast/v1
name: notes-go
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  stages:
    build:
      from: debian-12
      packages: [golang-go, golang-github-lib-pq-dev]
      env: { CGO_ENABLED: "0" }
      steps:
        - workdir: /src
        - copy: { from: [go.mod, "*.go", migrations], to: /src/ }
        - run: { command: go build -ldflags=-w -o /out/notes, caches: [/root/.cache/go-build] }
  from: { image: platform/base, channel: stable }
  steps:
    - copy: { stage: build, from: /out/notes, to: /usr/local/bin/notes }
app:
  needs: [DATABASE_URL]
  services: { web: { command: notes } }
  commands: { migrate: { command: notes migrate } }
test:
  - boot:
      settings: { env: { DATABASE_URL: "postgres://test:test@localhost:5432/test" } }
      checks: [{ http: { port: 8080, path: /healthz } }]
publish: { image: notes-go, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-go-staging }, { fleet: notes-go-prod }]
