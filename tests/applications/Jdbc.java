import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.UUID;

/** pgjdbc with HikariCP. Each transaction opens a second one in the same pool, as Spring's REQUIRES_NEW does. */
public final class Jdbc {
    private static final int THREADS = 4;
    private static final long WORK_MS = 100;
    private static final long THINK_MS = 100;

    private Jdbc() {}

    public static void main(String[] args) {
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://" + args[0] + ":6432/app?user=app&password=app");
        pool.setAutoCommit(false);
        for (int thread = 0; thread < THREADS; thread++) {
            new Thread(() -> repeat(pool)).start();
        }
    }

    private static void repeat(HikariDataSource pool) {
        while (true) {
            try {
                Thread.sleep((long) (2 * THINK_MS * Math.random()));
                nest(pool);
            } catch (SQLException | InterruptedException error) {
                System.out.println("error " + error);
            }
        }
    }

    private static void nest(HikariDataSource pool) throws SQLException, InterruptedException {
        try (Connection outer = pool.getConnection()) {
            String row = insert(outer);
            Thread.sleep(WORK_MS);
            try (Connection inner = pool.getConnection()) {
                commit(inner, insert(inner));
            }
            commit(outer, row);
        }
    }

    private static String insert(Connection connection) throws SQLException {
        String row = UUID.randomUUID().toString();
        try (PreparedStatement insert = connection.prepareStatement("INSERT INTO applied VALUES (?)")) {
            insert.setString(1, row);
            insert.executeUpdate();
        }
        return row;
    }

    private static void commit(Connection connection, String row) throws SQLException {
        connection.commit();
        System.out.println("ok " + row);
    }
}
