# .github/workflows/oast.yml: a pull request gets annotations for mistakes in the pipeline, and a push to main becomes
# an image and a rollout. It needs action.yml, and the variables OAST_ADDR and OAST_CA_PEM. See docs/guides/ci.md.
name: oast
on:
  pull_request:
  push: { branches: [main] }
permissions:
  contents: read
concurrency:
  group: oast-${{ github.ref }}
jobs:
  check:
    runs-on: [self-hosted, linux]
    steps:
      - uses: actions/checkout@v4
      - run: oast validate -o github
  release:
    if: github.event_name == 'push'
    needs: check
    runs-on: [self-hosted, linux]
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/oast
        with:
          address: ${{ vars.OAST_ADDR }}
          ca: ${{ vars.OAST_CA_PEM }}
