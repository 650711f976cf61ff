# The least that an upgrade of three nodes needs: three copies, pg_upgrade, ANALYZE, and one reading of all rows. It runs on the
# primary as postgres, with the old and the new version as arguments, and prints the seconds of each step.
# shellcheck shell=bash

old=/usr/lib/postgresql/$1/bin new=/usr/lib/postgresql/$2/bin TIMEFORMAT=%0R

step() {
  printf '       %s: ' "$1"
  { time "${@:2}" > log 2>&1 < /dev/null; } 2>&1 || { cat log; false; }
}

recover() { "$old/pg_ctl" start -D old -o '-p 5440' -l old.log && "$old/pg_ctl" stop -D old; }

mapfile -t like_old < <(psql -XAt <<'END'
SELECT unnest(array_remove(ARRAY['--encoding=' || pg_encoding_to_char(encoding), '--locale=' || datcollate,
         '--wal-segsize=' || pg_size_bytes(current_setting('wal_segment_size')) / 1048576,
         CASE WHEN current_setting('data_checksums')::bool THEN '--data-checksums' END], NULL))
  FROM pg_database WHERE datname = 'template0'
END
)
mkdir ~/by-hand
cd ~/by-hand || exit
rules=$(psql -XAtc 'SHOW hba_file')
echo 'local replication postgres peer' >> "$rules"
psql -XAtc 'SELECT pg_reload_conf(), pg_sleep(0.2)' > /dev/null
step copy "$old/pg_basebackup" -D old -c fast --no-manifest
sed -i '$d' "$rules"
psql -XAtc 'SELECT pg_reload_conf()' > /dev/null
echo 'wal_level = logical' | tee old/postgresql.conf > old/postgresql.auto.conf
echo 'local all all trust' > old/pg_hba.conf
step recovery recover
step initdb "$new/initdb" -D new -A trust "${like_old[@]}"
step pg_upgrade "$new/pg_upgrade" --link -j 2 -b "$old" -d old -D new
step start "$new/pg_ctl" start -D new -o '-p 5440' -l new.log
step analyze "$new/vacuumdb" -p 5440 --all --analyze-only -j 2
step copy "$new/pg_basebackup" -p 5440 -D second -c fast --no-manifest
step copy "$new/pg_basebackup" -p 5440 -D third -c fast --no-manifest
step reading "$new/pg_dump" -p 5440 --data-only --no-sync -f /dev/null app
step stop "$new/pg_ctl" stop -D new -m immediate
