import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.io.StringReader;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.postgresql.PGConnection;

/**
 * The JDBC driver with HikariCP, which tests each connection that it lends, and rolls back when that returns. The argument
 * is the driver's preferQueryMode.
 */
public final class Jdbc {
    private interface Pattern {
        Object run(Connection connection, int run) throws SQLException, IOException;
    }

    private static final String LONG = "x".repeat(40_000);
    private static final String JSON = "{\"path\": \"C:\\\\orders; D:\\\\\"}";
    private static final String INSERT = "INSERT INTO orders (run, note) VALUES (?, ?)";
    private static final int TIMEOUT_MS = 600_000;
    private static final Map<String, Pattern> PATTERNS = new LinkedHashMap<>();

    static {
        PATTERNS.put("insert", (connection, run) -> insert(connection, run, "a"));
        PATTERNS.put("returning", Jdbc::returning);
        PATTERNS.put("block", inBlock(Jdbc::returning));
        PATTERNS.put("nested", inBlock(Jdbc::nested));
        PATTERNS.put("skip_rows", inBlock(Jdbc::skipRows));
        PATTERNS.put("batch", Jdbc::batch);
        PATTERNS.put("batch_in_block", inBlock(Jdbc::batch));
        PATTERNS.put("long_text", (connection, run) -> insertText(connection, run, LONG));
        PATTERNS.put("json", (connection, run) -> insertText(connection, run, JSON));
        PATTERNS.put("texts_in_block", inBlock(
                (connection, run) -> insertText(connection, run, LONG) + insertText(connection, run, JSON)));
        PATTERNS.put("cursor", inBlock(Jdbc::cursor));
        PATTERNS.put("copy", Jdbc::copy);
        PATTERNS.put("notify", inBlock(
                (connection, run) -> insert(connection, run, "a") + update(connection, "NOTIFY orders")));
        PATTERNS.put("lock", Jdbc::lock);
    }

    private static Pattern inBlock(Pattern work) {
        return (connection, run) -> {
            connection.setAutoCommit(false);
            Object result = work.run(connection, run);
            connection.commit();
            return result;
        };
    }

    private static int update(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            return statement.executeUpdate(sql);
        }
    }

    private static List<String> select(Connection connection, String sql, int fetchSize) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.setFetchSize(fetchSize);
            return column(statement.executeQuery(sql));
        }
    }

    private static List<String> column(ResultSet rows) throws SQLException {
        List<String> values = new ArrayList<>();
        while (rows.next()) {
            values.add(rows.getString(1));
        }
        return values;
    }

    private static int insertText(Connection connection, int run, String note) throws SQLException {
        return update(connection, "INSERT INTO orders (run, note) VALUES (" + run + ", '" + note + "')");
    }

    private static int insert(Connection connection, int run, String note) throws SQLException {
        try (PreparedStatement insert = connection.prepareStatement(INSERT)) {
            insert.setInt(1, run);
            insert.setString(2, note);
            return insert.executeUpdate();
        }
    }

    private static Object returning(Connection connection, int run) throws SQLException {
        try (PreparedStatement insert = connection.prepareStatement(INSERT, new String[] {"id"})) {
            insert.setInt(1, run);
            insert.setString(2, "a");
            insert.executeUpdate();
            return column(insert.getGeneratedKeys());
        }
    }

    private static Object nested(Connection connection, int run) throws SQLException {
        int count = insert(connection, run, "a");
        Savepoint attempt = connection.setSavepoint();
        try {
            count += insert(connection, run, null);
        } catch (SQLException error) {
            connection.rollback(attempt);
        }
        return count;
    }

    private static Object skipRows(Connection connection, int run) throws SQLException {
        int loaded = 0;
        for (int row = 0; row < (run == 1 ? 55 : 1); row++) {
            Savepoint attempt = connection.setSavepoint();
            try {
                loaded += insert(connection, run, "a");
            } catch (SQLException error) {
                connection.rollback(attempt);
            }
        }
        return loaded;
    }

    private static Object batch(Connection connection, int run) throws SQLException {
        try (PreparedStatement insert = connection.prepareStatement(INSERT)) {
            for (String note : List.of("a", "b", "c")) {
                insert.setInt(1, run);
                insert.setString(2, note);
                insert.addBatch();
            }
            return Arrays.toString(insert.executeBatch());
        }
    }

    private static Object cursor(Connection connection, int run) throws SQLException {
        insert(connection, run, "a");
        return select(connection, "SELECT id FROM products", 2);
    }

    private static Object copy(Connection connection, int run) throws SQLException, IOException {
        StringReader rows = new StringReader(run + "\ta\n" + run + "\tb\n");
        return connection.unwrap(PGConnection.class).getCopyAPI().copyIn("COPY orders (run, note) FROM STDIN", rows);
    }

    private static Object lock(Connection connection, int run) throws SQLException {
        connection.setAutoCommit(false);
        select(connection, "SELECT pg_advisory_lock(hashtext(current_user))", 0);
        connection.rollback();
        return select(connection, "SELECT pg_advisory_unlock(hashtext(current_user))", 0);
    }

    private static String outcome(HikariDataSource pool, Pattern pattern, int run) {
        Object result;
        try (Connection connection = pool.getConnection()) {
            result = pattern.run(connection, run);
        } catch (SQLException error) {
            return "error " + (error.getSQLState() == null ? "none" : error.getSQLState());
        } catch (IOException error) {
            return "error none";
        }
        return "ok " + result;
    }

    private static void client(String role, Pattern pattern, int runs, String queryMode) {
        HikariConfig config = new HikariConfig();
        config.setJdbcUrl("jdbc:postgresql://%s:%s/%s?sslmode=disable&gssEncMode=disable"
                .formatted(System.getenv("PGHOST"), System.getenv("PGPORT"), System.getenv("PGDATABASE")));
        config.addDataSourceProperty("preferQueryMode", queryMode);
        config.setUsername(role);
        config.setPassword(System.getenv("PGPASSWORD"));
        config.setMaximumPoolSize(1);
        config.setConnectionTimeout(TIMEOUT_MS);
        config.setValidationTimeout(TIMEOUT_MS);
        try (HikariDataSource pool = new HikariDataSource(config)) {
            for (int run = 1; run <= runs; run++) {
                System.out.println(role + " " + outcome(pool, pattern, run));
            }
        } finally {
            System.out.println(role + " done");
        }
    }

    public static void main(String[] arguments) {
        // By default the pool tests a connection only if that has been idle for 500 ms.
        System.setProperty("com.zaxxer.hikari.aliveBypassWindowMs", "-1");
        String queryMode = arguments[0];
        if (queryMode.equals("simple")) {
            // Each statement of a batch would commit by itself.
            PATTERNS.remove("batch");
        }
        System.out.println("patterns " + String.join(" ", PATTERNS.keySet()));
        Scanner input = new Scanner(System.in);
        while (input.hasNextLine()) {
            String[] words = input.nextLine().split(" ");
            new Thread(() -> client(words[0], PATTERNS.get(words[1]), Integer.parseInt(words[2]), queryMode)).start();
        }
    }
}
