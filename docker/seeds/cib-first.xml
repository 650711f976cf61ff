<cib validate-with="@CIB_SCHEMA@" admin_epoch="0" epoch="1" num_updates="0">
  <!-- The configuration for Pacemaker's first start: only fencing. The rest is in cib.xml. -->
  <configuration>
    <crm_config>
      <cluster_property_set id="cib-bootstrap-options">
        <nvpair id="opt-stonith-enabled" name="stonith-enabled" value="true"/>
        <!-- A fenced node stays down until somebody runs `docker start`. -->
        <nvpair id="opt-stonith-action" name="stonith-action" value="off"/>
        <nvpair id="opt-stonith-timeout" name="stonith-timeout" value="30s"/>
        <nvpair id="opt-no-quorum-policy" name="no-quorum-policy" value="stop"/>
        <!-- All nodes share one machine, and each sees the load of all. Pacemaker must not slow down because of it. -->
        <nvpair id="opt-load-threshold" name="load-threshold" value="1000%"/>
        <!-- All nodes start together, so nobody waits for long to hear from a controller. -->
        <nvpair id="opt-dc-deadtime" name="dc-deadtime" value="5s"/>
      </cluster_property_set>
    </crm_config>
    <nodes/>
    <resources>
      <primitive id="fence" class="stonith" type="fence_pgcm_docker">
        <instance_attributes id="fence-params">
          <nvpair id="fence-host-map" name="pcmk_host_map" value="@HOST_MAP@"/>
          <nvpair id="fence-host-check" name="pcmk_host_check" value="static-list"/>
        </instance_attributes>
        <operations>
          <op id="fence-monitor" name="monitor" interval="60s" timeout="20s"/>
        </operations>
      </primitive>
    </resources>
    <constraints/>
  </configuration>
  <status/>
</cib>
