apiVersion: oast/v1
name: notes-windows
team: demo
triggers: [{ git: { branches: [main] } }]
bake:
  stages:
    build:
      from: { registry: "mcr.microsoft.com/dotnet/sdk:10.0" }
      steps:
        - workdir: /src
        - copy: { from: [Notes.csproj, "*.cs"], to: /src/ }
        - copy: { from: migrations, to: /src/migrations }
        - run: { command: dotnet publish -o /out --disable-build-servers, caches: [/root/.nuget/packages] }
  from:
    azure: { publisher: MicrosoftWindowsServer, offer: WindowsServer, sku: 2022-datacenter-g2, os: windows }
  steps:
    - run: Install-WindowsFeature Web-Server
    - run: |
        Invoke-WebRequest -UseBasicParsing https://aka.ms/dotnet/10.0/dotnet-hosting-win.exe -OutFile C:\hosting.exe
        C:\hosting.exe /install /quiet /norestart
        Remove-Item C:\hosting.exe, C:\inetpub\wwwroot\iisstart.*
    - copy: { stage: build, from: /out, to: 'C:\inetpub\wwwroot' }
app:
  workdir: C:\inetpub\wwwroot
  needs: [ConnectionStrings__Default]
  services: { web: { site: Default Web Site } }
  commands: { migrate: { command: dotnet Notes.dll migrate } }
publish: { image: notes-windows, channel: candidate, regions: [westeurope], keep: 10 }
rollout: [{ fleet: notes-windows }]
