<cib validate-with="pacemaker-4.0" admin_epoch="0" epoch="20" num_updates="2" cib-last-written="Tue Dec 29 20:56:37 2026" update-origin="pg03" update-client="root" update-user="root" crm_feature_set="3.20.0" have-quorum="1" dc-uuid="2">
  <configuration>
    <nodes>
      <node id="1" uname="pg01">
        <instance_attributes id="nodes-1">
          <nvpair id="nodes-1-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|POTENTIAL" />
        </instance_attributes>
      </node>
      <node id="2" uname="pg02">
        <instance_attributes id="nodes-2">
          <nvpair id="nodes-2-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|POTENTIAL" />
        </instance_attributes>
      </node>
      <node id="3" uname="pg03">
        <instance_attributes id="nodes-3">
          <nvpair id="nodes-3-Postgresql-data-status" name="Postgresql-data-status" value="LATEST" />
        </instance_attributes>
      </node>
    </nodes>
    <constraints>
      <rsc_location id="pgcm-prefer-msPostgresql" rsc="msPostgresql">
        <rule id="pgcm-prefer-msPostgresql-rule" role="Promoted" score="1" boolean-op="and">
          <expression id="pgcm-prefer-msPostgresql-node" attribute="#uname" operation="eq" value="pg03" />
          <date_expression id="pgcm-prefer-msPostgresql-until" operation="lt" end="2026-12-29T20:57:54Z" />
        </rule>
      </rsc_location>
      <rsc_location id="pgcm-move-msPostgresql" rsc="msPostgresql">
        <rule id="pgcm-move-msPostgresql-rule" role="Promoted" score="INFINITY" boolean-op="and">
          <expression id="pgcm-move-msPostgresql-node" attribute="#uname" operation="eq" value="pg03" />
          <date_expression id="pgcm-move-msPostgresql-until" operation="lt" end="2026-12-29T20:57:36Z" />
        </rule>
      </rsc_location>
    </constraints>
  </configuration>
  <status>
    <node_state id="3" uname="pg03" in_ccm="1798577728" crmd="1798577728" crm-debug-origin="controld_update_resource_history" join="member" expected="member">
      <transient_attributes id="3">
        <instance_attributes id="status-3">
          <nvpair id="status-3-master-Postgresql" name="master-Postgresql" value="1000" />
          <nvpair id="status-3-Postgresql-status" name="Postgresql-status" value="PRI" />
          <nvpair id="status-3-Postgresql-address" name="Postgresql-address" value="172.19.0.13" />
          <nvpair id="status-3-Postgresql-master-baseline" name="Postgresql-master-baseline" value="0000000001C45530" />
        </instance_attributes>
      </transient_attributes>
    </node_state>
    <node_state id="1" uname="pg01" in_ccm="1798577728" crmd="1798577728" crm-debug-origin="controld_update_resource_history" join="member" expected="member">
      <transient_attributes id="1">
        <instance_attributes id="status-1">
          <nvpair id="status-1-master-Postgresql" name="master-Postgresql" value="-INFINITY" />
          <nvpair id="status-1-Postgresql-address" name="Postgresql-address" value="172.19.0.11" />
          <nvpair id="status-1-Postgresql-status" name="Postgresql-status" value="HS:potential" />
          <nvpair id="status-1-Postgresql-master-baseline" name="Postgresql-master-baseline" value="0000000001C000A0" />
        </instance_attributes>
      </transient_attributes>
    </node_state>
    <node_state id="2" uname="pg02" in_ccm="1798577727" crmd="1798577727" crm-debug-origin="controld_update_resource_history" join="member" expected="member">
      <transient_attributes id="2">
        <instance_attributes id="status-2">
          <nvpair id="status-2-master-Postgresql" name="master-Postgresql" value="-INFINITY" />
          <nvpair id="status-2-Postgresql-status" name="Postgresql-status" value="HS:potential" />
          <nvpair id="status-2-Postgresql-address" name="Postgresql-address" value="172.19.0.12" />
        </instance_attributes>
      </transient_attributes>
    </node_state>
  </status>
</cib>
