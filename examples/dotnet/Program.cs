// Serves a list of notes from PostgreSQL. With the argument "migrate", it updates the tables.
using System.Data.Common;

const string Heading = "Notes";
const int MaxNoteBytes = 4096;

var builder = WebApplication.CreateBuilder(args);
await using DbDataSource db = Npgsql.NpgsqlDataSource.Create(builder.Configuration.GetConnectionString("Default")!);
if (args is ["migrate"])
{
    await Migrations.Apply(db);
    return;
}

var app = builder.Build();
app.MapGet("/healthz", () => "ok\n");
app.MapGet("/", async () =>
{
    await using var query = db.CreateCommand("SELECT body FROM notes ORDER BY id");
    await using var rows = await query.ExecuteReaderAsync();
    List<string> lines = [Heading];
    while (await rows.ReadAsync()) lines.Add(rows.GetString(0));
    return string.Join('\n', lines) + '\n';
});
app.MapPost("/", async (HttpRequest request) =>
{
    var body = new byte[MaxNoteBytes + 1];
    var length = await request.Body.ReadAtLeastAsync(body, body.Length, throwOnEndOfStream: false);
    if (length > MaxNoteBytes) return Results.Text("too long\n", statusCode: 413);
    await using var insert = db.CreateCommand("INSERT INTO notes (body) VALUES ($1)");
    var note = insert.CreateParameter();
    note.Value = System.Text.Encoding.UTF8.GetString(body, 0, length);
    insert.Parameters.Add(note);
    await insert.ExecuteNonQueryAsync();
    return Results.Text("saved\n", statusCode: 201);
});
await app.RunAsync();
