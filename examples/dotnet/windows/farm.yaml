apiVersion: oast/v1
kind: Repository
name: notes-windows
spec: { team: demo, url: "farm:notes-windows", path: windows/oast.yaml }
---
apiVersion: oast/v1
kind: Fleet
name: notes-windows
spec:
  team: demo
  provider: azure
  azure:
    size: Standard_D2s_v5
    subnet: /subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/oast/providers/Microsoft.Network/virtualNetworks/oast/subnets/fleets
  sets: [{ name: a, region: westeurope, count: 2 }]
  serve: { port: 80 }
  health: { http: { port: 80, path: /healthz }, timeout: 10s }
  channel: { image: notes-windows, channel: candidate }
  settings: { env: { ConnectionStrings__Default: { secret: db } } }
  hooks: { before: [migrate] }
