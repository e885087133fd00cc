using System.Data.Common;

static class Migrations
{
    // Applies the migrations that the database lacks, in one transaction.
    public static async Task Apply(DbDataSource db)
    {
        await using var connection = await db.OpenConnectionAsync();
        await using var transaction = await connection.BeginTransactionAsync();
        await Execute(connection, "CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)");
        foreach (var path in Directory.GetFiles(Path.Combine(AppContext.BaseDirectory, "migrations")).Order())
        {
            var name = Path.GetFileName(path);
            if (await Execute(connection, "INSERT INTO migrations VALUES ($1) ON CONFLICT DO NOTHING", name) == 0) continue;
            await Execute(connection, await File.ReadAllTextAsync(path));
            Console.WriteLine($"applied {name}");
        }
        await transaction.CommitAsync();
    }

    static async Task<int> Execute(DbConnection connection, string statements, params string[] values)
    {
        await using var command = connection.CreateCommand();
        command.CommandText = statements;
        foreach (var value in values)
        {
            var parameter = command.CreateParameter();
            parameter.Value = value;
            command.Parameters.Add(parameter);
        }
        return await command.ExecuteNonQueryAsync();
    }
}
