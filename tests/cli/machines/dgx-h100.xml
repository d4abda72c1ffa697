<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE topology SYSTEM "hwloc2.dtd">
<topology version="2.0">
<object type="Machine" os_index="0" cpuset="0x00000003" complete_cpuset="0x00000003" nodeset="0x00000003" complete_nodeset="0x00000003" allowed_cpuset="0x00000003" allowed_nodeset="0x00000003" gp_index="1">
<info name="DMIProductName" value="DGXH100"/>
 <object type="Package" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="2">
  <object type="NUMANode" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="3" local_memory="1073741824"/>
  <object type="PU" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="4"/>
  <object type="Bridge" gp_index="5" bridge_type="0-1" depth="0" bridge_pci="0000:[15-1b]">
   <object type="Bridge" gp_index="6" bridge_type="1-1" depth="1" bridge_pci="0000:[16-1b]" pci_busid="0000:15:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="7" pci_busid="0000:18:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="8" name="mlx5_0" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="9" pci_busid="0000:1b:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="10" bridge_type="0-1" depth="0" bridge_pci="0000:[26-29]">
   <object type="Bridge" gp_index="11" bridge_type="1-1" depth="1" bridge_pci="0000:[27-29]" pci_busid="0000:26:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="12" pci_busid="0000:29:00.0" pci_type="0200 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="13" name="mlx5_1" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="14" pci_busid="0000:29:00.1" pci_type="0200 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="15" name="mlx5_2" osdev_type="3"/>
    </object>
   </object>
  </object>
  <object type="Bridge" gp_index="16" bridge_type="0-1" depth="0" bridge_pci="0000:[3d-43]">
   <object type="Bridge" gp_index="17" bridge_type="1-1" depth="1" bridge_pci="0000:[3e-43]" pci_busid="0000:3d:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="18" pci_busid="0000:40:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="19" name="mlx5_3" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="20" pci_busid="0000:43:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="21" bridge_type="0-1" depth="0" bridge_pci="0000:[4c-52]">
   <object type="Bridge" gp_index="22" bridge_type="1-1" depth="1" bridge_pci="0000:[4d-52]" pci_busid="0000:4c:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="23" pci_busid="0000:4f:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="24" name="mlx5_4" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="25" pci_busid="0000:52:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="26" bridge_type="0-1" depth="0" bridge_pci="0000:[5b-61]">
   <object type="Bridge" gp_index="27" bridge_type="1-1" depth="1" bridge_pci="0000:[5c-61]" pci_busid="0000:5b:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="28" pci_busid="0000:5e:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="29" name="mlx5_5" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="30" pci_busid="0000:61:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
 </object>
 <object type="Package" os_index="1" cpuset="0x00000002" complete_cpuset="0x00000002" nodeset="0x00000002" complete_nodeset="0x00000002" gp_index="31">
  <object type="NUMANode" os_index="1" cpuset="0x00000002" complete_cpuset="0x00000002" nodeset="0x00000002" complete_nodeset="0x00000002" gp_index="32" local_memory="1073741824"/>
  <object type="PU" os_index="1" cpuset="0x00000002" complete_cpuset="0x00000002" nodeset="0x00000002" complete_nodeset="0x00000002" gp_index="33"/>
  <object type="Bridge" gp_index="34" bridge_type="0-1" depth="0" bridge_pci="0000:[97-9d]">
   <object type="Bridge" gp_index="35" bridge_type="1-1" depth="1" bridge_pci="0000:[98-9d]" pci_busid="0000:97:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="36" pci_busid="0000:9a:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="37" name="mlx5_6" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="38" pci_busid="0000:9d:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="39" bridge_type="0-1" depth="0" bridge_pci="0000:[a7-aa]">
   <object type="Bridge" gp_index="40" bridge_type="1-1" depth="1" bridge_pci="0000:[a8-aa]" pci_busid="0000:a7:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="41" pci_busid="0000:aa:00.0" pci_type="0200 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="42" name="mlx5_7" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="43" pci_busid="0000:aa:00.1" pci_type="0200 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="44" name="mlx5_8" osdev_type="3"/>
    </object>
   </object>
  </object>
  <object type="Bridge" gp_index="45" bridge_type="0-1" depth="0" bridge_pci="0000:[bd-c3]">
   <object type="Bridge" gp_index="46" bridge_type="1-1" depth="1" bridge_pci="0000:[be-c3]" pci_busid="0000:bd:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="47" pci_busid="0000:c0:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="48" name="mlx5_9" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="49" pci_busid="0000:c3:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="50" bridge_type="0-1" depth="0" bridge_pci="0000:[cb-d1]">
   <object type="Bridge" gp_index="51" bridge_type="1-1" depth="1" bridge_pci="0000:[cc-d1]" pci_busid="0000:cb:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="52" pci_busid="0000:ce:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="53" name="mlx5_10" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="54" pci_busid="0000:d1:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
  <object type="Bridge" gp_index="55" bridge_type="0-1" depth="0" bridge_pci="0000:[d9-df]">
   <object type="Bridge" gp_index="56" bridge_type="1-1" depth="1" bridge_pci="0000:[da-df]" pci_busid="0000:d9:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="57" pci_busid="0000:dc:00.0" pci_type="0207 [15b3:1021] [15b3:0041] 00" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="58" name="mlx5_11" osdev_type="3"/>
    </object>
    <object type="PCIDev" gp_index="59" pci_busid="0000:df:00.0" pci_type="0302 [10de:2330] [10de:16c1] a1" pci_link_speed="0.000000"/>
   </object>
  </object>
 </object>
</object>
</topology>
