apiVersion: oast/v1
kind: Team
name: platform
spec: { description: Maintains the base image. }
---
apiVersion: oast/v1
kind: Repository
name: base
spec: { team: platform, url: "farm:base" }
