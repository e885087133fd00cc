//! `oast init --windows`: an ASP.NET Core project is published on Linux, and runs in IIS.

use oast_model::pipeline::PIPELINE_PATH;

use super::documents::{InitTarget, indent_lines, pipeline_header, stage_keys};
use super::project::dotnet::PublishedProject;
use super::recipe::yaml_scalar;
use super::repository::RepositoryFiles;

/// The port of IIS's default site.
pub(super) const IIS_PORT: u16 = 80;

/// The pipeline, and what to tell the user.
pub(super) fn windows_pipeline(
    target: &InitTarget<'_>,
    files: &RepositoryFiles,
) -> Result<(String, Vec<String>), String> {
    let project = PublishedProject::find(files, true)?;
    let build = format!(
        "build:\n{}",
        indent_lines(&stage_keys(target, &project.build))
    );
    let stages = indent_lines(&[format!("stages:\n{}", indent_lines(&[build]))]);
    let (head, name, fleet) = (
        pipeline_header(target),
        yaml_scalar(target.name),
        target.fleet(),
    );
    let [major, minor] = project.version;
    let pipeline = format!(
        r"{head}bake:
{stages}  from:
    azure: {{ publisher: MicrosoftWindowsServer, offer: WindowsServer, sku: 2022-datacenter-g2, os: windows }}
  steps:
    - run: Install-WindowsFeature Web-Server
    - name: ASP.NET Core Hosting Bundle
      run: |
        Invoke-WebRequest -UseBasicParsing https://aka.ms/dotnet/{major}.{minor}/dotnet-hosting-win.exe -OutFile C:\hosting.exe
        C:\hosting.exe /install /quiet /norestart
        Remove-Item C:\hosting.exe, C:\inetpub\wwwroot\iisstart.*
    - copy: {{ stage: build, from: /out, to: 'C:\inetpub\wwwroot' }}

app:
  workdir: C:\inetpub\wwwroot
  services:
    web: {{ site: Default Web Site }}

# Versions beyond the newest 10 are deleted, unless they are in use.
publish: {{ image: {name}, channel: candidate, keep: 10 }}

rollout:
  - fleet: {fleet}
"
    );
    let mut advice = project.notes;
    advice
        .iter_mut()
        .for_each(|note| *note = format!("Note: {note}."));
    advice.push(format!(
        "Next: commit {PIPELINE_PATH}, and run `oast azure up`, which adds the fleet. For an existing \
         farm, declare the Azure fleet {fleet} with `serve: {{ port: {IIS_PORT} }}`, and list its \
         regions in `publish.regions`."
    ));
    Ok((pipeline, advice))
}
