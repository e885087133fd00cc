apiVersion: oast/v1
name: notes-dotnet
team: demo
triggers: [{ git: { branches: [main] } }, { base: {} }]
bake:
  stages:
    build:
      from: { registry: "mcr.microsoft.com/dotnet/sdk:10.0" }
      steps:
        - workdir: /src
        - copy: { from: [Notes.csproj, "*.cs"], to: /src/ }
        - copy: { from: migrations, to: /src/migrations }
        - run: { command: dotnet publish -o /out --disable-build-servers, caches: [/root/.nuget/packages] }
    web:
      from: { registry: "mcr.microsoft.com/dotnet/aspnet:10.0" }
      steps:
        - copy: { stage: build, from: /out, to: /app }
        - workdir: /app
        - user: app
  from: { image: platform/base, channel: stable }
app:
  needs: [ConnectionStrings__Default]
  services: { web: { stage: web, command: dotnet Notes.dll } }
  commands: { migrate: { stage: web, command: dotnet Notes.dll migrate } }
test:
  - boot:
      settings: { env: { ConnectionStrings__Default: Host=localhost } }
      checks: [{ http: { port: 8080, path: /healthz } }]
publish: { image: notes-dotnet, channel: candidate, keep: 10 }
rollout: [{ fleet: notes-dotnet-staging }, { fleet: notes-dotnet-prod }]
