<configuration>
  <!-- Loaded after Postgres was created. cib-first.xml has the first part of the configuration. -->
  <rsc_defaults>
    <meta_attributes id="rsc-defaults">
      <nvpair id="rsc-stickiness" name="resource-stickiness" value="100"/>
      <nvpair id="rsc-migration-threshold" name="migration-threshold" value="5"/>
      <nvpair id="rsc-failure-timeout" name="failure-timeout" value="60s"/>
    </meta_attributes>
  </rsc_defaults>
  <resources>
    <clone id="msPostgresql">
      <meta_attributes id="msPostgresql-meta">
        <nvpair id="ms-promotable" name="promotable" value="true"/>
        <nvpair id="ms-promoted-max" name="promoted-max" value="1"/>
        <nvpair id="ms-promoted-node-max" name="promoted-node-max" value="1"/>
        <nvpair id="ms-clone-max" name="clone-max" value="@NODES@"/>
        <nvpair id="ms-clone-node-max" name="clone-node-max" value="1"/>
        <nvpair id="ms-notify" name="notify" value="false"/>
        <nvpair id="ms-interleave" name="interleave" value="true"/>
      </meta_attributes>
      <primitive id="Postgresql" class="ocf" provider="pgcm" type="pgsql">
        <instance_attributes id="Postgresql-params">
          <nvpair id="pg-pgdata" name="pgdata" value="/var/lib/postgresql/@VERSION@/main"/>
          <nvpair id="pg-config" name="config" value="/etc/postgresql/@VERSION@/main/postgresql.conf"/>
          <nvpair id="pg-bindir" name="bindir" value="/usr/lib/postgresql/@VERSION@/bin"/>
          <nvpair id="pg-pgdba" name="pgdba" value="postgres"/>
          <nvpair id="pg-pgport" name="pgport" value="5432"/>
          <nvpair id="pg-repuser" name="repuser" value="replicator"/>
          <nvpair id="pg-rep-mode" name="rep_mode" value="@REP_MODE@"/>
          <nvpair id="pg-rewind" name="rewind" value="true"/>
          <nvpair id="pg-slots" name="replication_slots" value="true"/>
          <nvpair id="pg-slot-wal" name="slot_wal_limit" value="2GB"/>
          <!-- Ignored before Postgres 17. -->
          <nvpair id="pg-logical-slots" name="sync_logical_slots" value="true"/>
          <nvpair id="pg-conninfo" name="primary_conninfo_opt" value="passfile=/etc/pgsql-cluster-manager/replication.pgpass"/>
        </instance_attributes>
        <operations>
          <op id="pg-start" name="start" interval="0s" timeout="120s"/>
          <op id="pg-stop" name="stop" interval="0s" timeout="60s"/>
          <op id="pg-promote" name="promote" interval="0s" timeout="60s"/>
          <op id="pg-demote" name="demote" interval="0s" timeout="60s"/>
          <op id="pg-monitor" name="monitor" interval="3s" timeout="15s"/>
          <op id="pg-monitor-promoted" name="monitor" role="Promoted" interval="1s" timeout="15s" on-fail="demote"/>
        </operations>
      </primitive>
    </clone>
  </resources>
</configuration>
