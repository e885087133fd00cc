# A composite action: copy it to .github/actions/oast/action.yml, or to a repository of its own. See docs/guides/ci.md.
name: Oast
description: Runs an Oast pipeline on the checked-out files and ends as the run does
inputs:
  address:
    description: The farm's address, such as https://farm.example:7443
    required: true
  ca:
    description: The farm's CA certificate as PEM text, unless the runner trusts it already
    default: ''
  file:
    description: The pipeline file
    default: oast.yaml
outputs:
  run:
    description: The run's ID
    value: ${{ steps.oast.outputs.run }}
runs:
  using: composite
  steps:
    - id: oast
      shell: bash
      # Inputs arrive as variables, so that the shell never reads them as code.
      env:
        OAST_ADDR: ${{ inputs.address }}
        CA: ${{ inputs.ca }}
        FILE: ${{ inputs.file }}
      run: |
        # Jobs can share a runner, so each keeps its token in a folder of its own.
        XDG_CONFIG_HOME=$(mktemp -d)
        export XDG_CONFIG_HOME
        trap 'oast logout || true; rm -rf "$XDG_CONFIG_HOME"' EXIT
        if [ -n "$CA" ]; then
          export OAST_CA="$XDG_CONFIG_HOME/ca.pem"
          printf '%s\n' "$CA" > "$OAST_CA"
        fi
        oast login
        run=$(oast run --file "$FILE" --detach -o name)
        echo "run=$run" >> "$GITHUB_OUTPUT"
        echo "[$run]($OAST_ADDR/runs/$run)" >> "$GITHUB_STEP_SUMMARY"
        oast run watch "$run" --exit-status
