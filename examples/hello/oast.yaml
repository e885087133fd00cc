# A service that answers with a setting of its fleet. Apply farm.yaml first, then: oast run
apiVersion: oast/v1
name: hello
team: demo
bake:
  from: debian-12
  packages: [ca-certificates]
  steps:
    - packages: [busybox]
app:
  needs: [GREETING]
  services:
    web:
      command: |
        site=$(mktemp -d)
        printf '%s\n' "$GREETING" > "$site/index.html"
        exec busybox httpd -f -p 8000 -h "$site"
test:
  - boot:
      settings: { env: { GREETING: Hello from a test } }
      checks:
        - http: { port: 8000, contains: Hello from a test }
publish: { image: hello, channel: candidate, keep: 10 }
rollout:
  - fleet: hello-staging
    strategy: { soak: 1s }
