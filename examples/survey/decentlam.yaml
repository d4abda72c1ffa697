# DecentLaM (Yuan et al., ICCV 2021): applies momentum after mixing.
base: task.yaml
algorithm: decentlam
