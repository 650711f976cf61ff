import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Types;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** pgjdbc on one connection, with an enum, a composite type and hstore. It prints what own_types.py prints. */
public final class OwnTypes {
    private static final String INSERT = "INSERT INTO typed VALUES (?, ?, ?, ?, ?)"
        + " RETURNING mood, moods, pair, tags, current_setting('server_version_num')::int / 10000";
    private static final String[] MOODS = {"low", "high"};
    private static final Map<String, String> TAGS = Map.of("key", "value");
    private static final long THINK_MS = 50;

    private OwnTypes() {}

    public static void main(String[] args) throws SQLException, InterruptedException {
        try (Connection connection = DriverManager.getConnection("jdbc:postgresql://127.0.0.1:6432/app", "app", "app")) {
            while (true) {
                try {
                    System.out.println(insert(connection));
                } catch (SQLException error) {
                    System.out.println("error " + error);
                }
                Thread.sleep(THINK_MS);
            }
        }
    }

    private static String insert(Connection connection) throws SQLException {
        try (PreparedStatement insert = connection.prepareStatement(INSERT)) {
            insert.setString(1, UUID.randomUUID().toString());
            insert.setObject(2, "high", Types.OTHER);
            insert.setArray(3, connection.createArrayOf("mood", MOODS));
            insert.setObject(4, "(1,low)", Types.OTHER);
            insert.setObject(5, TAGS);
            ResultSet row = insert.executeQuery();
            row.next();
            List<Object> read = List.of(
                row.getObject(1), Arrays.asList((Object[]) row.getArray(2).getArray()), row.getString(3), row.getObject(4));
            boolean isSame = read.equals(List.of("high", List.of(MOODS), "(1,low)", TAGS));
            return isSame ? "ok " + row.getInt(5) : "error it read " + read;
        }
    }
}
