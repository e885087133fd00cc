# yaml-language-server: $schema=./.oast/schema/resource.v1.json
# Between one and twenty workers, as the queue needs them: `oast apply -f fleet.yaml`.
apiVersion: oast/v1
kind: Fleet
name: workers
spec:
  team: platform
  provider: azure
  azure:
    size: Standard_D4s_v5
    subnet: /subscriptions/SUBSCRIPTION/resourceGroups/oast/providers/Microsoft.Network/virtualNetworks/oast/subnets/fleets
    identity: /subscriptions/SUBSCRIPTION/resourceGroups/oast/providers/Microsoft.ManagedIdentity/userAssignedIdentities/oast-worker
    spot: true
  sets:
    - { name: eu, region: westeurope, count: 1, maxCount: 20 }
  workers: { idle: 10m, hours: 100 }
  # Nobody connects to workers; they are asked for their health.
  listen: 0.0.0.0:9100
  serve: { port: 9100 }
  health: { http: { port: 9100, path: /healthz } }
  channel: { image: workers, channel: stable }
