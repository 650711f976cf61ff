<constraints>
  <rsc_location id="pgcm-restore-msPostgresql-1" rsc="msPostgresql">
    <rule id="pgcm-restore-msPostgresql-1-rule" score="-INFINITY">
      <expression id="pgcm-restore-msPostgresql-1-node" attribute="#uname" operation="eq" value="pg01" />
    </rule>
  </rsc_location>
  <rsc_location id="pgcm-restore-msPostgresql-2" rsc="msPostgresql">
    <rule id="pgcm-restore-msPostgresql-2-rule" score="-INFINITY">
      <expression id="pgcm-restore-msPostgresql-2-node" attribute="#uname" operation="eq" value="pg02" />
    </rule>
  </rsc_location>
  <rsc_location id="pgcm-restore-msPostgresql-3" rsc="msPostgresql">
    <rule id="pgcm-restore-msPostgresql-3-rule" score="-INFINITY">
      <expression id="pgcm-restore-msPostgresql-3-node" attribute="#uname" operation="eq" value="pg03" />
    </rule>
  </rsc_location>
</constraints>
