// Shows the settings that it has received. With the argument "migrate", it records that in the file DATABASE.
var settings = new ConfigurationBuilder().AddEnvironmentVariables().Build();
var connection = settings.GetConnectionString("Default");
if (args is ["migrate"])
{
    File.AppendAllText(settings["DATABASE"]!, $"{settings["OAST_VERSION"]}\n");
    Console.WriteLine($"migrated with {connection}");
    return;
}

var app = WebApplication.Create();
var page = File.ReadAllText("page.txt");
app.MapGet("/", () => page.Contains("broken") ? Results.StatusCode(500) : Results.Text(System.Text.Json.JsonSerializer.Serialize(new
{
    page,
    connection,
    title = settings["TITLE"],
    version = settings["OAST_VERSION"],
    note = File.ReadAllText(Path.Combine(settings["OAST_FILES"]!, "note.txt")),
})));
app.Run();
