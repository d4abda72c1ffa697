// The NVML library that UCX's CUDA modules need in order to load. It reports no NVLink topology.
constexpr int kSuccess = 0, kNotSupported = 3;

extern "C" {

const char* nvmlErrorString(int) { return "not supported"; }
int nvmlInit_v2() { return kSuccess; }
int nvmlShutdown() { return kSuccess; }
int nvmlDeviceGetCount_v2() { return kNotSupported; }
int nvmlDeviceGetFieldValues() { return kNotSupported; }
int nvmlDeviceGetGpuFabricInfo() { return kNotSupported; }
int nvmlDeviceGetGpuFabricInfoV() { return kNotSupported; }
int nvmlDeviceGetHandleByIndex_v2() { return kNotSupported; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNotSupported; }
int nvmlDeviceGetPciInfo_v3() { return kNotSupported; }

}  // extern "C"
