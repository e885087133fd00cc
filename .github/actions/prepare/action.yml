name: Prepare
description: Gives a hosted runner what the tests expect of a machine.
runs:
  using: composite
  steps:
    - name: Make room for images
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
    - name: Start Debian 12, whose packages the suites install
      shell: bash
      # Sandboxes need namespaces and control groups, and their overlays a real file system in /tmp.
      run: |
        sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
        docker run --detach --name machine --init --privileged --cgroupns host \
          --volume "$PWD:/checkout" --volume /tmp --volume "$CONDA:$CONDA" --workdir /checkout \
          --env CI=true rust:1.100-bookworm sleep infinity
        docker exec machine ln -s "$CONDA/bin/conda" /usr/local/bin/conda
        docker exec machine conda create --yes --override-channels --channel conda-forge --prefix /opt/node nodejs=26
        docker exec machine ln -s /opt/node/bin/node /opt/node/bin/npm /usr/local/bin/
        docker exec machine git config --system safe.directory /checkout
        docker exec machine rustup toolchain install
