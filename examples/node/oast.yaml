apiVersion: oast/v1
name: notes-node
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  stages:
    deps:
      from: debian-12
      packages: [ca-certificates, npm]
      steps:
        - workdir: /app
        - copy: { from: "package*.json", to: /app/ }
        - run: { command: npm ci --omit=dev, caches: [/root/.npm] }
  from: { image: platform/base, channel: stable }
  steps:
    - packages: [nodejs]
    - copy: { stage: deps, from: /app/node_modules, to: /app/node_modules }
    - copy: { from: [package.json, migrations, src], to: /app/ }
app:
  workdir: /app
  needs: [DATABASE_URL]
  services: { web: { command: node src/server.js } }
  commands: { migrate: { command: node src/migrate.js } }
test:
  - boot:
      settings: { env: { DATABASE_URL: "postgres://test:test@localhost:5432/test" } }
      checks: [{ http: { port: 8080, path: /healthz } }]
publish: { image: notes-node, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-node-staging }, { fleet: notes-node-prod }]
