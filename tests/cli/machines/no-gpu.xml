<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE topology SYSTEM "hwloc2.dtd">
<topology version="2.0">
<object type="Machine" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" allowed_cpuset="0x00000001" allowed_nodeset="0x00000001" gp_index="1">
<info name="DMIProductName" value="one socket"/>
 <object type="Package" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="2">
  <object type="NUMANode" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="3" local_memory="1073741824"/>
  <object type="PU" os_index="0" cpuset="0x00000001" complete_cpuset="0x00000001" nodeset="0x00000001" complete_nodeset="0x00000001" gp_index="4"/>
 </object>
  <object type="Bridge" gp_index="5" bridge_type="0-1" depth="0" bridge_pci="0000:[00-01]">
   <object type="Bridge" gp_index="6" bridge_type="1-1" depth="1" bridge_pci="0000:[01-01]" pci_busid="0000:00:01.0" pci_type="0604 [8086:352a] [0000:0000] 30" pci_link_speed="0.000000">
    <object type="PCIDev" gp_index="7" pci_busid="0000:01:00.0" pci_type="0200 [8086:1563] [8086:0000] 01" pci_link_speed="0.000000">
     <object type="OSDev" gp_index="8" name="eth0" osdev_type="2"/>
    </object>
   </object>
  </object>
</object>
</topology>
