# A step template that runs an Oast pipeline on the checked-out files and ends as the run does. See docs/guides/ci.md.
parameters:
  # The farm's address, such as https://farm.example:7443
  - { name: address, type: string }
  # The file with the farm's CA certificate, unless the agent trusts it already
  - { name: ca, type: string, default: '' }
  - { name: file, type: string, default: oast.yaml }
steps:
  - bash: |
      set -e
      # Jobs can share an agent, so each keeps its token in a folder of its own.
      XDG_CONFIG_HOME=$(mktemp -d)
      export XDG_CONFIG_HOME
      trap 'oast logout || true; rm -rf "$XDG_CONFIG_HOME"' EXIT
      if [ -n "$CA" ]; then export OAST_CA="$CA"; fi
      oast login
      run=$(oast run --file "$FILE" --detach -o name)
      echo "##vso[task.setvariable variable=run;isOutput=true]$run"
      echo "$OAST_ADDR/runs/$run"
      # The agent obeys `##vso[` anywhere in a line, and the run's log contains text from the build.
      set -o pipefail
      oast run watch "$run" --exit-status 2>&1 | sed -u 's/##vso\[/## vso[/gI'
    name: oast
    displayName: Bake and roll out
    # Parameters arrive as variables, so that the shell never reads them as code.
    env:
      OAST_ADDR: ${{ parameters.address }}
      CA: ${{ parameters.ca }}
      FILE: ${{ parameters.file }}
      SYSTEM_ACCESSTOKEN: $(System.AccessToken)
