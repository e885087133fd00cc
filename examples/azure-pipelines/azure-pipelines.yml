# A push to main becomes an image and a rollout. It needs oast.yml beside it. See docs/guides/ci.md.
trigger: [main]
pr: none
pool: linux
steps:
  - bash: oast validate -o compact
    displayName: Check the pipeline
  - template: oast.yml
    parameters:
      address: https://farm.example:7443
      ca: /etc/oast/ca.pem
