<cib>
  <configuration>
    <nodes>
      <node id="1" uname="pg01"><instance_attributes id="nodes-1">
        <nvpair id="nodes-1-Postgresql-data-status" name="Postgresql-data-status" value="LATEST"/>
        <nvpair id="nodes-1-Postgresql-quorum" name="Postgresql-quorum" value="1 of pg02,pg03 on timeline 7"/>
      </instance_attributes></node>
      <node id="2" uname="pg02"><instance_attributes id="nodes-2">
        <nvpair id="nodes-2-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|SYNC"/>
      </instance_attributes></node>
      <node id="3" uname="pg03"><instance_attributes id="nodes-3">
        <nvpair id="nodes-3-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|QUORUM"/>
      </instance_attributes></node>
      <node id="4" uname="pg04"><instance_attributes id="nodes-4">
        <nvpair id="nodes-4-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|POTENTIAL"/>
      </instance_attributes></node>
      <node id="5" uname="pg05"><instance_attributes id="nodes-5">
        <nvpair id="nodes-5-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|ASYNC"/>
      </instance_attributes></node>
      <node id="6" uname="pg06"><instance_attributes id="nodes-6">
        <nvpair id="nodes-6-Postgresql-data-status" name="Postgresql-data-status" value="DISCONNECT"/>
      </instance_attributes></node>
      <node id="7" uname="pg07"><instance_attributes id="nodes-7">
        <nvpair id="nodes-7-Postgresql-data-status" name="Postgresql-data-status" value="STREAMING|SYNC@8"/>
      </instance_attributes></node>
    </nodes>
    <constraints>
      <rsc_location id="pgcm-move-Postgresql-clone" rsc="Postgresql-clone">
        <rule id="pgcm-move-Postgresql-clone-rule" role="Promoted" score="INFINITY" boolean-op="and">
          <expression id="pgcm-move-Postgresql-clone-node" attribute="#uname" operation="eq" value="pg02"/>
          <date_expression id="pgcm-move-Postgresql-clone-until" operation="lt" end="2026-03-01T12:01:00Z"/>
        </rule>
      </rsc_location>
      <rsc_location id="pgcm-prefer-Postgresql-clone" rsc="Postgresql-clone">
        <rule id="pgcm-prefer-Postgresql-clone-rule" role="Promoted" score="1" boolean-op="and">
          <expression id="pgcm-prefer-Postgresql-clone-node" attribute="#uname" operation="eq" value="pg02"/>
          <date_expression id="pgcm-prefer-Postgresql-clone-until" operation="lt" end="2026-03-01T12:01:00Z"/>
        </rule>
      </rsc_location>
    </constraints>
  </configuration>
  <status>
    <node_state id="1" uname="pg01" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="1"><instance_attributes id="status-1">
        <nvpair id="status-1-Postgresql-status" name="Postgresql-status" value="PRI"/>
        <nvpair id="status-1-master-Postgresql" name="master-Postgresql" value="1000"/>
        <nvpair id="status-1-Postgresql-address" name="Postgresql-address" value="10.0.0.1"/>
        <nvpair id="status-1-Postgresql-master-baseline" name="Postgresql-master-baseline" value="00000001A3000028"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="2" uname="pg02" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="2"><instance_attributes id="status-2">
        <nvpair id="status-2-Postgresql-status" name="Postgresql-status" value="HS:sync"/>
        <nvpair id="status-2-master-Postgresql" name="master-Postgresql" value="100"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="3" uname="pg03" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="3"><instance_attributes id="status-3">
        <nvpair id="status-3-Postgresql-status" name="Postgresql-status" value="HS:quorum"/>
        <nvpair id="status-3-master-Postgresql" name="master-Postgresql" value="50"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="4" uname="pg04" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="4"><instance_attributes id="status-4">
        <nvpair id="status-4-Postgresql-status" name="Postgresql-status" value="HS:potential"/>
        <nvpair id="status-4-master-Postgresql" name="master-Postgresql" value="-INFINITY"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="5" uname="pg05" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="5"><instance_attributes id="status-5">
        <nvpair id="status-5-Postgresql-status" name="Postgresql-status" value="HS:async"/>
        <nvpair id="status-5-master-Postgresql" name="master-Postgresql" value="10"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="6" uname="pg06" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="6"><instance_attributes id="status-6">
        <nvpair id="status-6-Postgresql-status" name="Postgresql-status" value="HS:alone"/>
        <nvpair id="status-6-master-Postgresql" name="master-Postgresql" value="-INFINITY"/>
      </instance_attributes></transient_attributes>
    </node_state>
    <node_state id="7" uname="pg07" in_ccm="true" crmd="online" join="member" expected="member">
      <transient_attributes id="7"><instance_attributes id="status-7">
        <nvpair id="status-7-Postgresql-status" name="Postgresql-status" value="STOP"/>
        <nvpair id="status-7-master-Postgresql" name="master-Postgresql" value="-INFINITY"/>
        <nvpair id="status-7-Postgresql-shutdown-lsn" name="Postgresql-shutdown-lsn" value="6:00000001A3000028"/>
      </instance_attributes></transient_attributes>
    </node_state>
  </status>
</cib>
