package kafka.server

import java.time.Duration
import java.util.Properties
import java.util.concurrent.CompletableFuture
import scala.jdk.CollectionConverters._
import kafka.coordinator.transaction.TransactionCoordinator
import kafka.network.SocketServer
import kafka.raft.KafkaRaftManager
import org.apache.kafka.common.config.ConfigResource
import org.apache.kafka.common.internals.Plugin
import org.apache.kafka.common.metrics.Metrics
import org.apache.kafka.common.network.ListenerName
import org.apache.kafka.common.security.token.delegation.internals.DelegationTokenCache
import org.apache.kafka.common.utils.Time
import org.apache.kafka.coordinator.group.{GroupConfigManager, GroupCoordinator}
import org.apache.kafka.image.MetadataImage
import org.apache.kafka.metadata.{BrokerState, KRaftMetadataCache}
import org.apache.kafka.security.CredentialProvider
import org.apache.kafka.server.BrokerLifecycleManager
import org.apache.kafka.server.authorizer.Authorizer
import org.apache.kafka.server.common.{ApiMessageAndVersion, NodeToControllerChannelManager}
import org.apache.kafka.server.log.remote.storage.RemoteLogManager
import org.apache.kafka.server.metrics.KafkaYammerMetrics
import org.apache.kafka.server.quota.QuotaFactory
import org.apache.kafka.server.util.KafkaScheduler
import org.apache.kafka.storage.internals.log.{LogDirFailureChannel, LogManager}
import org.apache.kafka.storage.log.metrics.BrokerTopicStats

/**
 * Stands where tests expect Kafka's class of this name, and starts a `zwirn` process instead of a broker. What tests look up
 * inside a broker is answered from its files or by an admin client, or else it is [[NotInThisJvm]].
 */
class BrokerServer(val sharedServer: SharedServer) extends KafkaBroker {
  /** Tests send the latest versions that a broker serves, by this key; `zwirn` serves none that is not released. */
  val config: KafkaConfig = {
    val properties = new Properties
    sharedServer.brokerConfig.originals.asScala.foreach { case (key, value) => if (value != null) properties.put(key, value) }
    properties.put("unstable.api.versions.enable", "false")
    KafkaConfig.fromProps(properties, false)
  }
  val time: Time = sharedServer.time
  val clusterId: String = sharedServer.metaPropsEnsemble.clusterId().get()
  private val node = ZwirnNode.of(sharedServer)
  private lazy val logs = new BrokerLogs(config, node)
  @volatile private var state = BrokerState.NOT_RUNNING

  override def brokerState: BrokerState = state
  override def boundPort(name: ListenerName): Int = node.port(name)

  override def startup(): Unit = {
    config.dynamicConfig.initialize(None)
    // That has dropped the changed keys of an earlier run.
    known = (new Properties, new Properties)
    node.metadata.onImage = followConfigs
    node.start("broker")
    node.lendTo(sharedServer)
    node.waitFor("readiness")(node.isReady && node.metadata.applied >= 0)
    Security.publish(node, metrics)
    state = BrokerState.RUNNING
  }

  /** Tests look here for keys that have been changed while the broker runs. */
  private def followConfigs(image: MetadataImage): Unit = {
    def of(broker: String) = image.configs.configProperties(new ConfigResource(ConfigResource.Type.BROKER, broker))
    val (all, own) = (of(""), of(config.brokerId.toString))
    if ((all, own) != known) {
      config.dynamicConfig.updateDefaultConfig(all, doLog = false)
      config.dynamicConfig.updateBrokerConfig(config.brokerId, own, doLog = false)
      known = (all, own)
    }
  }
  private var known = (new Properties, new Properties)

  override def shutdown(timeout: Duration): Unit = {
    if (state == BrokerState.RUNNING) state = BrokerState.SHUTTING_DOWN
    Security.forget(node)
    node.stop("broker", timeout.toMillis)
  }

  override def isShutdown(): Boolean = state != BrokerState.RUNNING
  override def awaitShutdown(): Unit = while (!isShutdown()) Thread.sleep(10)

  def metrics: Metrics = sharedServer.metrics
  def raftManager: KafkaRaftManager[ApiMessageAndVersion] = sharedServer.raftManager
  def metadataCache: KRaftMetadataCache = node.cache
  def kafkaYammerMetrics: KafkaYammerMetrics = KafkaYammerMetrics.INSTANCE
  def logManager: LogManager = logs.logManager
  def replicaManager: ReplicaManager = logs.replicaManager

  lazy val socketServer: SocketServer = Stub(classOf[SocketServer]) {
    case ("boundPort", Seq(name: ListenerName)) => node.port(name)
    case ("config", _) => config
  }
  lazy val dataPlaneRequestProcessor: KafkaApis = Stub(classOf[KafkaApis]) {
    case ("isConsumerGroupProtocolEnabled", _) => true
    case ("authorizerPlugin", _) => authorizerPlugin
    case ("metadataCache", _) => node.cache
    case ("clusterId", _) => clusterId
    case ("brokerId", _) => config.brokerId
  }
  /** Tests that create the internal topic themselves ask how. */
  lazy val groupCoordinator: GroupCoordinator = Stub(classOf[GroupCoordinator]) {
    case ("groupMetadataTopicConfigs", _) =>
      val properties = new Properties
      properties.put("cleanup.policy", "compact")
      properties.put("compression.type", "producer")
      properties.put("segment.bytes", config.groupCoordinatorConfig.offsetsTopicSegmentBytes.toString)
      properties
  }
  /** A broker is unfenced before `startup` returns. */
  lazy val lifecycleManager: BrokerLifecycleManager = Stub(classOf[BrokerLifecycleManager]) {
    case ("initialUnfenceFuture", _) => CompletableFuture.completedFuture[Void](null)
  }

  private lazy val security = new Security(node)
  def authorizerPlugin: Option[Plugin[Authorizer]] = Some(security.authorizer).filter(_ => !config.getString("authorizer.class.name").isEmpty)
  def credentialProvider: CredentialProvider = security.credentials
  def tokenCache: DelegationTokenCache = security.tokens
  // A configuration that asks for it is refused by the node.
  def remoteLogManagerOpt: Option[RemoteLogManager] = None

  private def hidden(what: String) = throw new NotInThisJvm(s"BrokerServer.$what")
  def brokerTopicStats: BrokerTopicStats = hidden("brokerTopicStats")
  def clientToControllerChannelManager: NodeToControllerChannelManager = hidden("clientToControllerChannelManager")
  def dataPlaneRequestHandlerPool: KafkaRequestHandlerPool = hidden("dataPlaneRequestHandlerPool")
  def groupConfigManager: GroupConfigManager = hidden("groupConfigManager")
  def kafkaScheduler: KafkaScheduler = hidden("kafkaScheduler")
  def logDirFailureChannel: LogDirFailureChannel = hidden("logDirFailureChannel")
  def quotaManagers: QuotaFactory.QuotaManagers = hidden("quotaManagers")
  def transactionCoordinator: TransactionCoordinator = hidden("transactionCoordinator")
}
